# SPDX-License-Identifier: GPL-2.0-or-later
"""The marks of an evicted node refuse nothing, and nobody is evicted for a use that a mark would refuse anyway."""

from __future__ import annotations

import time

import pytest
from lab_marks import PV, mmp
from lab_node import OTHER, SECOND, B
from lab_reserving import story

from enforcer.daemon.leases.grant.eviction_checks import check_before_eviction
from enforcer.daemon.leases.grant.sharing import LeaseTerms
from enforcer.model.lease import Denied, HeldLease, LeaseStatus, Liveness
from enforcer.model.reservations.roster import RosterMember, RosterRole, boot_of
from enforcer.stores.refusals import make_refusal
from tools.rig.disks import Does

HOST = "db2.lab"


@pytest.mark.parametrize("owner", [OTHER.node, HOST])
@story
async def test_an_eviction_in_the_roster_excuses_the_marks_of_that_node(node, owner):
    node.disks.write(SECOND, 0, mmp(owner, written_s=time.time()))
    node.store.members[B.lun] = (RosterMember(*boot_of(OTHER), 7, RosterRole.BARRED, host=HOST),)
    assert (await node.refused(node.there[SECOND])).veto == "ext4-mmp"
    node.store.members[B.lun] = (RosterMember(*boot_of(OTHER), 7, RosterRole.EVICTED, host=HOST),)
    await node.take(node.there[SECOND])


@story
async def test_a_lease_that_has_gone_excuses_the_mark_with_its_host_name(node):
    node.disks.write(SECOND, 0, mmp(HOST, written_s=time.time()))
    node.store.hold(B, facts={"host": HOST})
    await node.leases.comparison.refresh()
    node.store.records.clear()
    await node.take(node.there[SECOND])


async def before_eviction(node, want=None, liveness=Liveness.PREEMPTIBLE):
    denied = make_refusal((HeldLease(node.store.hold(B, facts={"host": HOST}), liveness),))
    return await check_before_eviction(node.leases.mark_checker, denied, [B], want or LeaseTerms())


@pytest.mark.parametrize(("mark", "veto"), [(mmp(HOST), None), (mmp("stranger"), "ext4-mmp"), (PV, "lvm-system-id")])
@story
async def test_only_a_mark_that_the_eviction_would_not_excuse_prevents_it(node, mark, veto):
    node.disks.write(SECOND, 0, mark)
    denied = await before_eviction(node)
    assert (denied and denied.veto) == veto
    assert not denied or ("it was not evicted: sdb" in denied.reason and denied.blocking)


@story
async def test_an_outdated_map_prevents_it_too(node):
    async def check(_reads):
        return Denied(LeaseStatus.UNKNOWN, "its map is old", remedy="lvchange --refresh")

    assert (await before_eviction(node, LeaseTerms(check=check))).remedy == "lvchange --refresh"


@story
async def test_a_disk_that_cannot_be_read_prevents_nothing_and_a_live_holder_costs_no_read(node):
    assert await before_eviction(node, liveness=Liveness.LIVE) is None and node.looked() == []
    node.disks.fail(Does.MARKS, SECOND)

    async def check(_reads):
        return Denied(LeaseStatus.UNKNOWN, "its group cannot be read", unread=True)

    assert await before_eviction(node, LeaseTerms(check=check)) is None
    assert await before_eviction(node) is None
