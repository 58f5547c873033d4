# SPDX-License-Identifier: GPL-2.0-or-later
"""etcd and sanlock keep the rosters of reserved LUNs alike, and leave the takeover of such a lease to the daemon."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from lab_asking import play
from lab_cluster import until

from enforcer.model.lease import Denied, Guarantee, Liveness
from enforcer.model.reservations.roster import Roster, RosterMember, RosterRole, boot_of
from enforcer.util.errors import LeaseLost, StoreUnavailable

pytestmark = pytest.mark.parametrize("cluster", ["etcd", "sanlock"], indirect=True)
A, B = "wwn-0xa", "wwn-0xb"


@pytest.fixture
def store(cluster):
    cluster.promises = Guarantee.RESERVATION
    return cluster


def member(node, key=1, role=RosterRole.WRITER):
    return RosterMember(*boot_of(node.holder), key, role)


async def enter(node, lun, who):
    return await node.store.rosters().change(lun, lambda roster: roster.with_member(who))


async def read(node, lun):
    return await node.store.rosters().change(lun, lambda roster: roster)


async def has_liveness(node, lun, liveness):
    return [held.liveness for held in await node.store.leases(lun)] == [liveness]


def test_every_node_reads_what_a_member_has_entered_until_it_leaves(store):
    async def scenario(cluster):
        one, two = await cluster.boot("node-1"), await cluster.boot("node-2")
        assert await read(two, A) == Roster()
        first = replace(member(one, (1 << 64) - 1), initiators=("iqn.2026-01.test:one",), aborts=2)
        assert await enter(one, A, first) == Roster((first,))
        await enter(two, A, member(two, 2, RosterRole.IDLE))
        await enter(two, B, member(two, 3))
        assert await one.store.rosters().read_all() == {
            A: (first, member(two, 2, RosterRole.IDLE)),
            B: (member(two, 3),),
        }
        assert await one.store.last_grants() == {}, "a roster is no grant"
        await two.store.rosters().change(B, lambda roster: roster.without(boot_of(two.holder)))
        assert list(await one.store.rosters().read_all()) == [A]

    play(store, scenario)


def test_a_roster_shows_all_leases_of_its_lun_and_no_others(store):
    async def scenario(cluster):
        one, two = await cluster.boot("node-1"), await cluster.boot("node-2")
        await one.must_take(f"{A}/p1", B)
        await two.must_take(f"{A}/p2")
        found = {(str(h.lease.resource), h.lease.holder.node, h.liveness) for h in (await read(two, A)).leases}
        assert found == {(f"{A}/p1", "node-1", Liveness.LIVE), (f"{A}/p2", "node-2", Liveness.LIVE)}

    play(store, scenario)


def test_changes_at_the_same_time_lose_nothing(store):
    def counted(roster):
        (found,) = roster.members
        return roster.with_member(replace(found, aborts=found.aborts + 1))

    async def scenario(cluster):
        one, two = await cluster.boot("node-1"), await cluster.boot("node-2")
        await enter(one, A, member(one))
        changes = (node.store.rosters().change(A, counted) for node in (one, two) * 3)
        after = await asyncio.gather(*changes, return_exceptions=True)
        # sanlock's leader can go back during a write (sanlock/area.py). That change is made, but is not confirmed.
        unsure = [each for each in after if type(each) is StoreUnavailable and "written too late" in str(each)]
        counts = [roster.members[0].aborts for roster in after if roster not in unsure]
        assert len(set(counts)) == len(counts) >= 5
        assert (await read(two, A)).members[0].aborts == 6

    play(store, scenario)


def test_the_lease_of_a_lost_holder_blocks_until_a_change_removes_it(store):
    async def scenario(cluster):
        one, two = await cluster.boot("node-1"), await cluster.boot("node-2")
        first = await one.must_take(A)
        await one.must_take(B)
        await enter(one, A, member(one))
        assert [held.liveness for held in (await two.take(A)).blocking] == [Liveness.LIVE]
        await one.crash()
        await until(lambda: has_liveness(two, A, Liveness.PREEMPTIBLE))
        refused = await two.take(A)
        assert isinstance(refused, Denied) and [held.liveness for held in refused.blocking] == [Liveness.PREEMPTIBLE]
        evicted = member(one, role=RosterRole.EVICTED)
        await two.store.rosters().change(A, lambda roster: roster.with_member(evicted).without_leases(roster.leases))
        taken = await two.must_take(A)
        assert taken.token > first.token and taken.fresh
        assert (await read(two, A)).members == (evicted,)
        assert isinstance(await two.take(B), Denied), "it was evicted from one LUN only"

    play(store, scenario)


def test_a_holder_learns_that_its_lease_was_removed(store):
    async def scenario(cluster):
        one, two = await cluster.boot("node-1"), await cluster.boot("node-2")
        first = await one.must_take(A)
        await two.store.rosters().change(A, lambda roster: roster.without_leases(roster.leases))
        assert (await read(one, A)).leases == ()
        with pytest.raises(LeaseLost):
            await one.give(first.token, A)

    play(store, scenario)


def test_a_lowered_guarantee_keeps_its_token_and_never_rises_again(store):
    def lowered(roster):
        leases = (replace(held, lease=replace(held.lease, guarantee=Guarantee.NONE)) for held in roster.leases)
        return replace(roster, leases=tuple(leases))

    async def scenario(cluster):
        one, two = await cluster.boot("node-1"), await cluster.boot("node-2")
        first, other = await one.must_take(A), await one.must_take("wwn-0xc")
        assert first.leases[0].guarantee is Guarantee.RESERVATION
        for lun in (A, "wwn-0xc"):
            await one.store.rosters().change(lun, lowered)
        assert [(h.lease.guarantee, h.lease.token) for h in await two.store.leases(A)] == [("none", first.token)]
        await one.give(other.token, "wwn-0xc")
        assert await two.store.leases("wwn-0xc") == ()
        assert {lease.guarantee for lease in (await one.must_take(A, B)).leases} == {Guarantee.NONE}
        await one.crash()
        await until(lambda: has_liveness(two, A, Liveness.STRANDED))

    play(store, scenario)


def test_a_boot_that_only_a_roster_names_can_be_confirmed_fenced_and_is_no_member_then(store):
    async def scenario(cluster):
        one = await cluster.boot("node-1")
        await enter(one, A, RosterMember("node-9", "boot-9", 9, RosterRole.EVICTED))
        await enter(one, A, member(one))
        await one.store.fence_confirm("node-9", "boot-9", "root")
        assert await one.store.rosters().read_all() == {A: (member(one),)}
        assert (await read(one, A)).members == (member(one),)

    play(store, scenario)


def test_a_fenced_boot_stays_out_when_its_node_is_back_and_forgets_the_fencing(store):
    async def scenario(cluster):
        one, two = await cluster.boot("node-1"), await cluster.boot("node-2")
        await enter(one, A, member(one))
        await one.crash()
        await two.store.fence_confirm(*boot_of(one.holder), "root")
        again = await cluster.boot("node-1", boot="later", after=(one.holder.boot_id,))
        await again.store.forget_old_boots()
        assert (await read(two, A)).members == ()

    play(store, scenario)


def test_a_namesake_ends_no_membership_and_makes_nothing_preemptible(store):
    async def scenario(cluster):
        one, two = await cluster.boot("node-1"), await cluster.boot("node-2")
        await one.must_take(A)
        await enter(one, A, member(one))
        await one.crash()
        clone = await cluster.boot("node-1", boot="clone", after=())
        await clone.store.forget_old_boots()
        for node in (two, clone):
            roster = await read(node, A)
            assert roster.members == (member(one),)
            assert [held.liveness for held in roster.leases] == [Liveness.STRANDED]

    play(store, scenario)
