# SPDX-License-Identifier: GPL-2.0-or-later
"""Seeded faults on two API servers. ``python -m tools.chaos.kubernetes --seed N`` plays a seed again."""

from __future__ import annotations

import pytest

from tools.chaos.kubernetes import session
from tools.chaos.kubernetes.plan import plan
from tools.chaos.kubernetes.step import Step
from tools.lab.kubernetes.programs import NoKubernetes

pytestmark = [pytest.mark.soak, pytest.mark.timeout(3600)]


@pytest.fixture
def play(tmp_path_factory):
    """It raises Broken for a second writer, and for a failover that is overdue."""

    def played(steps):
        try:
            session.run(steps, tmp_path_factory.mktemp("faults"), print)
        except NoKubernetes as missing:
            pytest.skip(str(missing))

    return played


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_no_disk_has_two_writers_and_each_due_failover_works(play, seed):
    play(plan(seed))


def test_a_holder_that_is_cut_off_and_deleted_under_overload_keeps_its_disk(play):
    play([Step(1, "node-deleted", "429-for-all", "node-1", "node-2", lasts_s=6, after_s=2, seed=0)])


def test_a_holder_that_is_tainted_while_lists_expire_loses_its_disk(play):
    play([Step(1, "taint-in-fault", "410", "node-1", "node-2", lasts_s=6, after_s=2, seed=0)])
