# SPDX-License-Identifier: GPL-2.0-or-later
"""The plan of a chaos run on the SAN."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from tools.chaos.san.plan import FAULTS, SECOND_FAULTS, STACKS, STEPS, plan


@given(st.integers(0, 2**32))
def test_a_run_has_every_fault_and_a_shorter_one_is_its_beginning(seed):
    steps = plan(seed, STEPS)
    assert {step.fault for step in steps} == set(FAULTS) and {step.second for step in steps} == set(SECOND_FAULTS)
    assert {step.stack for step in steps} == set(range(len(STACKS)))
    assert plan(seed, 7) == steps[:7] != plan(seed + 1, 7)
