# SPDX-License-Identifier: GPL-2.0-or-later
"""Each life under each condition: it works as without the gate, the other node never writes, and no lease is left."""

from __future__ import annotations

import pytest
from lab_conditions import CONDITIONS, OF_MIRRORS, live
from lab_lives import LIVES

# Each life runs plainly, and these run under the other conditions too. The rest is for a soak run.
USUAL = {
    "plain": tuple(LIVES),
    "first_start": ("lio", "nvmet", "bcache"),
    "restart": ("md", "lvm-thin", "nvmet"),
    "store_away": ("ext4", "btrfs", "zfs-mirror", "database"),
    "both_begin": ("xfs", "md", "luks", "lio"),
    "holder_dies": ("ext4", "lvm-raid", "drbd"),
}
# The kernel programs warn when they refuse a remount.
ALARMS = {("ext4", "store_away"): {"node1": 1}}


def _crossing(life, condition):
    rare = [] if life in USUAL[condition] else [pytest.mark.soak]
    return pytest.param(life, condition, marks=rare, id=f"{life}-{condition}")


@pytest.mark.parametrize(("life", "condition"), [_crossing(life, each) for each in CONDITIONS for life in LIVES])
def test_a_stack_lives_as_without_the_gate_and_has_one_writer(cluster, life, condition, request):
    expected = ALARMS.get((life, condition), {})
    if expected or condition == "holder_dies" or LIVES[life].needs:
        request.getfixturevalue("spoils")
    live(cluster, LIVES[life], CONDITIONS[condition])
    alarms = cluster.alarms()
    alive = [node.name for node in cluster.nodes if node.alive]
    assert {name: alarms[name]["counters"]["alarms"] for name in alive if name in alarms} == expected, alarms


@pytest.mark.parametrize("condition", OF_MIRRORS)
@pytest.mark.parametrize("life", [name for name, life in LIVES.items() if life.mirror])
def test_a_mirror_that_has_lost_a_member_is_not_split(cluster, life, condition, spoils):
    live(cluster, LIVES[life], OF_MIRRORS[condition])
    assert not cluster.alarms()
