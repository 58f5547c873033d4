# SPDX-License-Identifier: GPL-2.0-or-later
"""Each judgement of a life can fail."""

from __future__ import annotations

from dataclasses import replace

import pytest
from lab_conditions import FaultOfTheTest, live, plain
from lab_life import Life, Step
from lab_run import DataDamaged, SecondWriter

from tools.lab.cluster import NotFree
from tools.lab.story import RefusedOrLate

pytestmark = pytest.mark.usefixtures("spoils")

# Its beginning holds the disk open. It has no steps, to be quick.
SHORT = Life(
    name="short",
    begin="exec 3<>$A; setsid sleep infinity &>/dev/null & echo $! >> /run/life/pids",
    data="$A",
    steps=(),
    stop="kill $(cat /run/life/pids); rm /run/life/pids",
)


def test_a_rival_without_the_gate_is_found_in_the_log_of_the_storage(cluster):
    def rival_without_gate(run):
        run.gate_down(run.rival)
        plain(run)

    with pytest.raises(SecondWriter, match=r"node2 wrote 1 times to \$A"):
        live(cluster, SHORT, rival_without_gate)


def test_a_step_that_fails_only_with_the_gate_is_a_fault_of_the_gate(cluster):
    step = Step("find no daemon", "flock -n /run/enforcer/enforcerd.lock true")
    with pytest.raises(RefusedOrLate, match="this works without the gate: find no daemon"):
        live(cluster, replace(SHORT, steps=(step,)), plain)


def test_a_step_that_fails_without_the_gate_too_is_a_fault_of_the_test(cluster):
    with pytest.raises(FaultOfTheTest, match="without the gate: create"):
        live(cluster, replace(SHORT, create="mount $A $M"), plain)


def test_a_lease_that_is_left_is_found(cluster):
    with pytest.raises(NotFree, match="leases are left"):
        live(cluster, replace(SHORT, destroy=SHORT.begin), plain)


def test_damaged_data_is_found(cluster):
    step = Step("overwrite", "dd if=/dev/zero of=$A count=1 conv=fsync")
    with pytest.raises(DataDamaged, match="use after overwrite"):
        live(cluster, replace(SHORT, steps=(step,)), plain)
