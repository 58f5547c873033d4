# SPDX-License-Identifier: GPL-2.0-or-later
"""A daemon that has seen no lease go excuses the marks of peers and guests, and those of nobody else."""

from __future__ import annotations

import os
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest
from lab_court import entry, mount
from lab_left_marks import HOST, ID, Site, peer
from lab_marks import PV, mmp, ocfs2, sanlock
from lab_node import A1, A2, DISK, OTHER, PART, PART2, SECOND, B, disk
from lab_reserving import story
from lab_view import View

from enforcer.cluster.view import Opinion, OpinionKind
from enforcer.daemon.checks.mark_exemptions import ORDINARY_CALLER, MarkCaller
from enforcer.daemon.leases.grant.eviction_checks import check_before_eviction
from enforcer.daemon.leases.grant.sharing import LeaseTerms
from enforcer.daemon.requests import caller_facts, callers
from enforcer.model.clean_release import CleanRelease
from enforcer.model.disks.disk_facts import ANY_LUN
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.model.disks.volumes import METADATA, child_resource
from enforcer.model.intent import Effect
from enforcer.model.lease import Denied, Granted, HeldLease, Holder, Liveness
from enforcer.model.node_state import GateState, GuardLevel, LunGuard
from enforcer.stores.refusals import make_refusal
from enforcer.util.errors import EnforcerError, StoreUnavailable
from tools.rig.disks import Does

BOOKS = child_resource(B, "lv-books")
VOLUME, MAP, PATH2 = DevNum(253, 1), DevNum(253, 9), DevNum(8, 48)
LOOSE = {
    "rule in mode audit": {"guard": LunGuard(GuardLevel.AUDIT)},
    "no rule": {"guard": LunGuard(GuardLevel.OFF)},
    "a volume without a rule": {"guard": LunGuard(GuardLevel.ENFORCE, ((BOOKS.path, GuardLevel.OFF),))},
    "many parts without a rule": {"guard": LunGuard(GuardLevel.MIXED)},
    "daemon in mode audit": {"mode": "audit"},
    "detached": {"gate": GateState.OFF},
}
UNPROVEN = {
    "no session": {"live": False},
    "no state": {"guard": None},
    "state of another boot": {"boot_id": "boot-8"},
    "does not see the disk": {"luns": ("wwn-c",)},
    "unpinned": {"gate": GateState.UNPINNED},
    "an older use": {"unleased": (B.lun,)},
    "has not looked for older uses": {"unleased": (ANY_LUN,)},
}


@pytest.fixture
def site(node, monkeypatch):
    return Site(node, monkeypatch)


def works(outcome):
    assert isinstance(outcome, Granted) or outcome.veto, outcome
    return isinstance(outcome, Granted)


# -- system IDs --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("record", "excused"),
    [
        (peer(), True),
        (peer(names=(ID, "")), True),
        (peer(replace(OTHER, node=ID), names=("", "")), True),
        (peer(names=("", "")), False),
        (peer(names=("ha1.example.org", "ha11")), False),
    ],
)
@story
async def test_a_system_id_is_excused_if_it_is_one_of_an_enforcing_peer(site, record, excused):
    site.store.seen = (record,)
    assert works(await site.lvm_asks()) is excused
    assert site.node.looked() == [SECOND]


@pytest.mark.parametrize("how", [*LOOSE, *UNPROVEN])
@story
async def test_a_peer_that_is_not_proven_to_enforce_excuses_no_system_id(site, how):
    site.store.seen = (peer(**(LOOSE | UNPROVEN)[how]),)
    denied = await site.lvm_asks()
    assert denied.veto == "lvm-system-id" and f"{ID}, and node-2 " in denied.reason


OF_0_4 = peer(replace(OTHER, node=ID), names=("", ""), unleased=None)


@story
async def test_a_node_that_lists_no_unleased_uses_excuses_no_system_id_until_it_is_cleared(site):
    site.store.seen = (OF_0_4,)
    denied = await site.lvm_asks()
    assert not works(denied) and "vgexport" in denied.remedy and "enforcer veto clear" in denied.remedy
    assert site.store.calls.count("leases") == 1  # it will never list them, so nobody waits
    assert (await site.clear())["cleared"] and works(await site.lvm_asks())


@story
async def test_a_group_moves_away_from_a_node_of_0_4_whose_release_was_seen(site):
    site.store.seen = (OF_0_4,)
    site.store.hold(B, OF_0_4.holder)
    await site.node.leases.comparison.refresh()
    site.store.records.clear()
    assert works(await site.asks())


@story
async def test_all_nodes_with_one_system_id_must_enforce(site):
    site.store.seen += (peer(Holder("node-3", "boot-3", "session-3"), mode="audit"),)
    assert "node-3 does not enforce" in (await site.lvm_asks()).reason


@story
async def test_the_live_record_of_a_peer_counts_and_not_that_of_its_boot_before(site):
    before = peer(replace(OTHER, boot_id="boot-8"), live=False, gate=GateState.OFF)
    site.store.seen = (before, peer())
    assert works(await site.lvm_asks())


@story
async def test_an_owner_that_holds_a_volume_refuses_and_one_that_is_releasing_is_awaited(site):
    site.store.hold(BOOKS)
    assert "node-2 still holds a lease" in (await site.lvm_asks()).reason
    gone_s = site.now_s + 4

    async def lets_go(call):
        site.now_s += call == "leases"
        if site.now_s == gone_s:
            site.store.records.pop((BOOKS, OTHER.node), None)

    site.store.during = lets_go
    assert works(await site.lvm_asks())


@story
async def test_an_owner_whose_older_use_has_just_ended_is_awaited(site):
    async def next_round(call):
        site.now_s += call == "leases"
        site.store.seen = (peer(unleased=(B.lun,) if site.now_s < 4 else ()),)

    site.store.during = next_round
    assert works(await site.lvm_asks())


@story
async def test_a_caller_without_time_does_not_wait_for_the_owner(site):
    site.store.hold(BOOKS)
    assert not works(await site.lvm_asks(deadline_s=1))
    assert site.store.calls.count("leases") == 1


@story
async def test_neither_another_partition_nor_another_node_counts_against_the_owner(site):
    site.node.disks.write(PART2, 0, PV)
    site.store.seen = (peer(guard=LunGuard(GuardLevel.ENFORCE, ((A1.path, GuardLevel.AUDIT),))),)
    site.store.hold(A1)
    site.store.hold(child_resource(A2, "lv-books"), Holder("node-3", "boot-3", "session-3"))
    assert works(await site.asks(replace(site.node.there[PART2], resources=(child_resource(A2, METADATA),))))


@pytest.mark.parametrize("call", ["nodes", "leases"])
@story
async def test_a_store_that_does_not_answer_excuses_no_peer(site, call):
    async def fails(asked):
        site.store.out_of_reach = asked == call

    site.store.during = fails
    assert not works(await site.lvm_asks(deadline_s=1))


@pytest.mark.parametrize(
    ("liveness", "more", "excused"),
    [(Liveness.SILENT, {}, True), (Liveness.STRANDED, {}, False), (Liveness.SILENT, {"gate": GateState.OFF}, False)],
)
@story
async def test_an_owner_whose_leases_may_be_taken_over_is_silent(site, liveness, more, excused):
    async def leases(_lun):
        return (HeldLease(site.store.hold(BOOKS), liveness),)

    site.store.seen = (peer(live=False, **more),)
    site.store.leases = leases
    assert works(await site.lvm_asks()) is excused


@pytest.mark.parametrize(
    ("content", "liveness", "excused"),
    [(PV, Liveness.SILENT, True), (PV, Liveness.STRANDED, False), (b"", Liveness.SILENT, False)],
    ids=["silent", "stranded", "on a disk without the mark"],
)
@story
async def test_a_silent_lease_on_one_disk_of_a_group_counts_for_the_others(site, content, liveness, excused):
    async def leases(lun):
        return (HeldLease(site.store.hold(BOOKS), liveness),) if lun == B.lun else ()

    site.node.disks.write(PART2, 0, PV)
    site.store.seen, site.store.leases, site.content = (peer(live=False),), leases, lambda _: content
    group = replace(site.node.there[SECOND], resources=(child_resource(A2, METADATA), child_resource(B, METADATA)))
    assert works(await site.asks(group)) is excused


@pytest.mark.parametrize(("boot", "excused"), [(OTHER.boot_id, True), ("boot-8", False)])
@story
async def test_the_fencing_of_its_last_boot_excuses_a_nodes_system_id(site, boot, excused):
    site.store.seen = (peer(live=False),)
    site.store.fenced = {(OTHER.node, boot): datetime.now(UTC).isoformat()}
    assert works(await site.lvm_asks()) is excused


@pytest.mark.parametrize(
    ("how", "excused"),
    [({"live": False}, True), ({"live": False, "gate": GateState.OFF}, False), ({"mode": "audit"}, False)],
)
@story
async def test_a_release_that_was_seen_excuses_the_system_id_of_a_node_that_has_left_enforcing(site, how, excused):
    site.store.seen = (peer(**how),)
    site.store.hold(B)
    await site.node.leases.comparison.refresh()
    site.store.records.clear()
    assert works(await site.asks()) is excused


@pytest.mark.parametrize(
    ("later", "liveness", "excused"),
    [
        (child_resource(A2, "lv-books"), Liveness.STRANDED, False),
        (child_resource(A2, "lv-books"), Liveness.PREEMPTIBLE, False),
        (child_resource(A2, "lv-books"), None, False),
        (child_resource(A2, "lv-books"), Liveness.SILENT, True),
        (A1, Liveness.STRANDED, True),
    ],
    ids=["stranded", "not yet evicted", "no answer", "silent", "another partition"],
)
@story
async def test_a_release_that_was_seen_excuses_no_owner_that_may_write_to_a_volume(site, later, liveness, excused):
    async def leases(_lun):
        if liveness is None:
            raise StoreUnavailable("no answer")
        return (HeldLease(site.store.hold(later), liveness),)

    metadata = child_resource(A2, METADATA)
    site.node.disks.write(PART2, 0, PV)
    site.store.hold(metadata)
    await site.node.leases.comparison.refresh()
    site.store.records.clear()
    await site.node.leases.comparison.refresh()
    site.store.seen, site.store.leases = (peer(live=False),), leases
    assert works(await site.asks(replace(site.node.there[PART2], resources=(metadata,)))) is excused


async def before_eviction(site, asker=ORDINARY_CALLER):
    site.store.seen = (peer(live=False),)
    denied = make_refusal((HeldLease(site.store.hold(B), Liveness.PREEMPTIBLE),))
    return await check_before_eviction(site.node.leases.mark_checker, denied, [B], LeaseTerms(asker=asker))


@story
async def test_neither_the_system_id_of_a_holder_nor_the_mark_of_its_guest_prevents_its_eviction(site):
    assert await before_eviction(site) is None
    site.content = lambda now_s: mmp("guest", beat=now_s)
    assert await before_eviction(site, MarkCaller(guest_disk=site.node.there[SECOND])) is None
    assert (await before_eviction(site)).veto == "ext4-mmp"


@pytest.mark.parametrize("stance", [OpinionKind.VOUCHES, OpinionKind.NO_OBJECTION])
@pytest.mark.parametrize("content", [PV, mmp("db2")], ids=["system ID", "MMP"])
def test_a_cluster_manager_that_vouches_needs_no_confirmation_by_the_store(site, court, content, stance):
    site.store.seen, site.content = (), lambda _: content
    court.view = View()
    court.view.opinions = [Opinion(stance, "it is starting here", members=("db1", "db2"))]
    assert (court.judge(mount())[1].effect is Effect.PERMIT) is (stance is OpinionKind.VOUCHES)


# -- MMP ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("owner", [OTHER.node, HOST])
@pytest.mark.parametrize("how", [{}, {"live": False}, {"guard": None}, {"luns": ("wwn-c",)}], ids=str)
@story
async def test_the_mmp_mark_of_a_peer_is_excused_after_two_intervals(site, owner, how):
    site.store.seen, site.content = (peer(**how),), lambda _: mmp(owner)
    assert works(await site.asks())
    assert site.now_s == 6 + 2  # the first look and the last one do not count


@pytest.mark.parametrize("owner", ["stranger", "db2", "db2.example.com", ""])
@story
async def test_the_mmp_mark_of_a_stranger_refuses_without_a_watch(site, owner):
    site.content = lambda _: mmp(owner)
    assert not works(await site.asks()) and site.now_s == 1


@pytest.mark.parametrize("how", LOOSE)
@story
async def test_a_peer_that_can_write_unasked_excuses_no_mmp_mark(site, how):
    site.store.seen, site.content = (peer(**LOOSE[how]),), lambda _: mmp(HOST)
    assert "node-2 does not enforce" in (await site.asks()).reason


@pytest.mark.parametrize(
    ("owner", "member", "excused"),
    [(HOST, "db2", True), ("db2", HOST, True), (HOST, "db2.example.com", False), ("stranger", "db2", False)],
)
@story
async def test_a_cluster_manager_may_know_a_host_with_or_without_its_domain(site, owner, member, excused):
    site.store.seen, site.content = (), lambda _: mmp(owner)
    assert works(await site.asks(asker=MarkCaller(vouched=True, members=(member,)))) is excused


@pytest.mark.parametrize(("called", "excused"), [("ring-2", True), ("ring-3", False)])
@story
async def test_a_cluster_manager_vouches_for_the_mark_of_a_host_that_it_knows_by_any_name(site, called, excused):
    site.store.seen, site.content = (peer(called=called, mode="audit"),), lambda _: mmp(HOST)
    assert works(await site.asks(asker=MarkCaller(vouched=True, members=("ring-1", "ring-2")))) is excused


@pytest.mark.parametrize("owner", [HOST, "guest"])
@story
async def test_a_mark_that_is_written_late_in_the_watch_refuses(site, owner):
    site.content = lambda now_s: mmp(owner, beat=1 + now_s // 6)
    denied = await (site.asks() if owner == HOST else site.qemu_asks())
    assert denied.reason.endswith("still being written")


@story
async def test_a_watch_beyond_the_deadline_ends_with_the_next_try(site):
    site.content = lambda _: mmp(HOST)
    denied = await site.asks(deadline_s=3)
    assert denied.remedy.startswith("try again in 6 s") and not site.store.ours()
    site.now_s += 6
    assert works(await site.asks(deadline_s=3))


@pytest.mark.parametrize("content", [ocfs2(3), sanlock(2)], ids=["ocfs2", "sanlock"])
@story
async def test_other_marks_are_excused_neither_for_a_peer_nor_for_qemu(site, content):
    site.content = lambda _: content
    site.store.seen = (peer(names=("sanlock host 2", "")),)
    assert not works(await site.asks(asker=MarkCaller(True, (), site.node.there[SECOND])))


# -- QEMU --------------------------------------------------------------------------------------------------------------


@story
async def test_qemu_gets_the_disk_with_the_mmp_mark_of_its_guest_after_two_intervals(site):
    site.content = lambda _: mmp("guest")
    assert works(await site.qemu_asks()) and site.now_s == 6 + 2
    assert not works(await site.asks())


@pytest.mark.parametrize("resource", [B, BOOKS], ids=["leased whole", "leased alone"])
@story
async def test_qemu_gets_the_disk_of_a_foreign_group_and_none_of_its_volumes(site, resource):
    site.store.seen = ()
    site.node.add(disk(VOLUME, "dm-1", resource, below=(SECOND,)))
    assert works(await site.qemu_asks())
    assert (await site.qemu_asks(VOLUME)).veto == "lvm-system-id"
    assert (await site.asks()).veto == "lvm-system-id"


@story
async def test_qemu_gets_a_group_in_a_partition_in_its_own_volume_and_behind_a_map(site):
    node = site.node
    site.store.seen = ()
    node.disks.write(PART2, 0, PV)
    node.add(disk(VOLUME, "dm-1", A1, below=(PART, DISK)))
    node.disks.write(VOLUME, 0, PV)
    assert works(await site.qemu_asks(DISK)) and works(await site.qemu_asks(VOLUME))
    node.add(disk(PATH2, "sdd", B))
    node.add(disk(MAP, "dm-9", B, below=(SECOND, PATH2), carrier=True))
    node.disks.fail(Does.MARKS, MAP)  # so the mark is read by a path, which lies below the map
    node.disks.write(PATH2, 0, PV)
    assert works(await site.qemu_asks(MAP)) and not works(await site.asks(MAP))


@pytest.mark.parametrize("lacks", ["", "the name", "the place", "the file", "an open"])
def test_only_an_open_by_the_hosts_own_program_counts_as_qemu(site, court, monkeypatch, lacks):
    """This interpreter plays QEMU. Another file at its path is what a container shows."""
    running = Path("/proc/self/exe").resolve()
    program = Path("/bin/sh").resolve() if lacks == "the file" else running
    if lacks != "the name":
        monkeypatch.setattr(caller_facts, "is_qemu", lambda name: name == program.name)
    monkeypatch.setattr(caller_facts, "_TRUSTED_DIRS", () if lacks == "the place" else (str(program.parent),))
    describe = callers.read_caller
    monkeypatch.setattr(callers, "read_caller", lambda *a, **k: replace(describe(*a, **k), exe=str(program)))
    site.store.seen = ()
    asked = (mount if lacks == "an open" else entry)(tid=os.getpid(), tgid=os.getpid(), comm=b"qemu-system-x86")
    assert court.judge(asked)[1].veto == ("lvm-system-id" if lacks else "")


# -- the remedy --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("content", [PV, mmp("stranger"), ocfs2(3), sanlock(2)], ids=range(4))
@story
async def test_the_remedy_ends_the_refusal_for_ten_minutes(site, content):
    site.store.seen, site.content = (peer(live=False),), lambda _: content
    assert (await site.asks()).remedy.endswith(": enforcer veto clear /dev/sdb")
    site.now_s += (await site.clear()).get("wait_s", 0)
    assert (await site.clear())["cleared"] and site.notices[-1][0] == "veto-clear"
    assert works(await site.asks(deadline_s=1))
    site.now_s += 600
    assert not works(await site.asks())


@story
async def test_a_mark_that_is_being_written_cannot_be_cleared(site):
    site.content = lambda now_s: mmp("stranger", beat=1 + now_s // 5)
    for _ in range(2):
        answer = await site.clear()
        assert not answer["cleared"] and not site.notices
        site.now_s += answer["wait_s"]
    assert not works(await site.asks())


@pytest.mark.parametrize("then", ["stands still", "is written", "cannot be read"])
@story
async def test_the_record_of_a_clean_umount_stays_unless_the_command_succeeds(site, then):
    cleans = site.node.leases.mark_checker.clean_releases
    cleans.on_grant(Granted(1, (), True, (CleanRelease(B, "node-1", "noon", "clean"),)))
    site.content = lambda now_s: mmp("stranger", beat=1 + now_s * (then == "is written"))
    first = await site.clear()
    assert not first["cleared"] and not site.notices
    site.now_s += first["wait_s"]
    if then == "cannot be read":
        site.node.disks.fail(Does.MARKS, SECOND)
    succeeds = then != "is written"
    assert (await site.clear())["cleared"] is succeeds
    assert bool(site.notices) is succeeds
    assert await cleans.clear([B]) is not succeeds


@story
async def test_a_cleared_mark_refuses_again_when_its_owner_is_back(site):
    site.content = lambda _: mmp("stranger")
    site.now_s += (await site.clear())["wait_s"]
    assert (await site.clear())["cleared"]
    site.content = lambda _: mmp("stranger", beat=31)
    assert not works(await site.asks())


@story
async def test_a_system_id_is_cleared_on_all_disks_of_its_group_and_another_mark_on_one(site):
    site.store.seen = ()
    site.node.disks.write(PART, 0, PV)
    site.node.disks.write(PART2, 0, sanlock(2))
    await site.clear()
    site.content = lambda _: sanlock(2)
    await site.clear()
    assert works(await site.asks(PART)) and isinstance(await site.asks(PART2), Denied)


@story
async def test_there_is_nothing_to_clear_without_the_mark_of_another_machine(site):
    site.content = lambda now_s: mmp("node-1", beat=now_s)
    assert await site.clear() == {"resources": [str(B)], "cleared": False}
    assert not (await site.clear(ResourceId("wwn-unknown")))["cleared"]
    site.node.disks.fail(Does.MARKS, SECOND)
    with pytest.raises(EnforcerError, match="cannot be read"):
        await site.clear()
