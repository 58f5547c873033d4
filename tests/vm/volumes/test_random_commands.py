# SPDX-License-Identifier: GPL-2.0-or-later
"""Both nodes run random LVM commands on one group at once (tools/chaos/volumes.py)."""

from __future__ import annotations

import pytest

from tools.chaos.volumes import FAULTS, KINDS, Run


@pytest.mark.parametrize(
    ("commands", "fault_every"),
    [(16, 0), pytest.param(200, 0, marks=pytest.mark.soak), pytest.param(200, 30, marks=pytest.mark.soak)],
)
def test_no_volume_is_lost_and_no_foreign_sector_is_written(vg, commands, fault_every):
    run = Run(vg, seed=1, fault_every=fault_every)
    run.play(commands)
    print(f"done: {dict(run.done)}; refused or failed: {dict(run.refused)}")
    assert run.done.keys() >= ({*KINDS, "checksums"} if commands > 100 else {"create", "mount"})
    assert not fault_every or all(run.done[f"fault: {fault}"] for fault in FAULTS)
