# SPDX-License-Identifier: GPL-2.0-or-later
"""A node takes all LUNs of a dead node at once, as a cluster manager asks it to. The bench has the time."""

from __future__ import annotations

import pytest
from lab_reserved import guarantees, opens, roles, writers

from tools.lab.san.many_luns import ManyLuns


@pytest.fixture
def orphaned(request):
    """node-1 has died with twelve LUNs mounted, and its session is over."""
    with ManyLuns(request.config.getoption("--kernel"), save=not request.config.getoption("--no-save")) as san:
        san.let_callers_wait()
        san.hold(san.stacks)
        san.nodes[0].kill()
        san.wait_preemptible(san.stacks)
        yield san


def test_twelve_mounts_of_a_dead_nodes_luns_start_together_and_each_works_at_the_first_try(orphaned):
    san, (one, two) = orphaned, orphaned.nodes
    san.mount_together(san.stacks)
    san.check_synced(san.stacks)
    for stack in san.stacks:
        assert guarantees(san, stack.volume) == ["reservation"]
        assert roles(san, stack.volume) == {"node-1": "evicted", "node-2": "writer"}
        assert writers(san, stack.volume) == [one.name, two.name]


def test_twelve_opens_for_writing_as_by_fsck_start_together_and_each_works_at_the_first_try(orphaned):
    san, (one, two) = orphaned, orphaned.nodes
    san.together([opens(stack.device) for stack in san.stacks])
    for stack in san.stacks:
        assert writers(san, stack.volume) == [one.name, two.name]
