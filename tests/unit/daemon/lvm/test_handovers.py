# SPDX-License-Identifier: GPL-2.0-or-later
"""Who gets a hand-over, and the alarm if both of its sides write. The test plays the other node in the store."""

from __future__ import annotations

import errno
from dataclasses import replace

import pytest
from lab_court import refuses
from lab_handovers import DEFER, DEFERS, DISKS, FILE, LISTENS, RELEASED, SOCKET, THERE, Side, here
from lab_marks import mmp
from lab_node import A1, MAP, ME, OTHER, PART, PATH2, SECOND, A, B, multipath, run
from lab_volumes import GUEST, X, resource
from lab_waiting import LONG_S, until

from enforcer.daemon.leases.conflicts import ConflictTracker
from enforcer.daemon.lvm import guest_wishes
from enforcer.daemon.lvm.handovers import KERNEL
from enforcer.daemon.requests import callers
from enforcer.daemon.usage.uncounted_uses import UncountedUses
from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import WISHES
from enforcer.model.lease import Guarantee, NodeRecord
from enforcer.storage.lvm.maps import VolumeMaps
from enforcer.storage.usage.scan import Usage, WritingProcess
from enforcer.stores.conflict_board import DoubleUse, LocalConflictBoard
from enforcer.util.errors import EnforcerError


@pytest.fixture
def side(court, monkeypatch):
    return Side(court, monkeypatch)


# -- the source --------------------------------------------------------------------------------------------------------


@DISKS
@pytest.mark.parametrize(
    ("facts", "migrates", "guest"),
    [
        (LISTENS, False, "qemu:1/7"),
        (DEFERS, True, "qemu:1/7"),
        (DEFERS, False, None),
        (RELEASED, True, "qemu:1"),
        (RELEASED, False, None),
        ({"guest": "qemu:2", "heir": "qemu:2/7"}, True, None),
    ],
)
def test_a_wish_is_granted_for_a_socket_or_if_the_manager_confirms(side, dev, own, facts, migrates, guest):
    async def scenario():
        await side.use(dev)
        side.migrates = migrates
        side.other_says(own, facts)
        await side.round()

    run(scenario())
    assert side.offered(own) == (guest and replace(THERE, guest=guest))


def test_a_disk_from_before_the_daemon_is_neither_searched_for_nor_offered_with_another(side, monkeypatch):
    node, looks = side.node, []

    async def scenario():
        await side.use(X)
        await side.use(PART)
        node.devices.classifier.record_use(PART, Usage(mounted_at=["/srv"]))
        monkeypatch.setattr(node.disks, "scan_uses", lambda: looks.append(1) or {})
        side.other_says(resource("x"), LISTENS)
        await side.round()

    run(scenario())
    assert (looks, side.offered(resource("x")), side.offered(A1)) == ([], THERE, None)


def test_a_slow_scan_of_all_processes_holds_up_no_round(side, monkeypatch):
    async def scenario():
        await side.use(X)
        side.node.devices.classifier.record_use(X, Usage(claimed=True))
        side.answers.clear()
        monkeypatch.setattr(side.node.disks, "scan_uses", lambda: side.answers.wait(LONG_S) and {})
        side.other_says(resource("x"), LISTENS)
        await side.volumes.handovers.on_snapshot(await side.store.leases())
        assert side.offered(resource("x")) is None
        side.answers.set()
        await until(lambda: side.offered(resource("x")))

    run(scenario())


def test_a_slow_manager_holds_up_no_round(side):
    async def scenario():
        await side.use(X)
        side.migrates = True
        side.answers.clear()
        side.other_says(resource("x"), DEFERS)
        for _ in range(2):
            await side.volumes.handovers.on_snapshot(await side.store.leases())
        assert side.offered(resource("x")) is None
        side.answers.set()
        await until(lambda: side.offered(resource("x")))

    run(scenario())


def test_all_disks_of_a_guest_are_offered_and_stay_so_until_its_new_qemu_has_given_up(side):
    async def scenario():
        await side.use(X)
        await side.use(PART)
        side.other_says(A1, LISTENS)
        await side.round()
        side.store.records.pop((ResourceId(WISHES, ("1",)), OTHER.node))
        side.other_holds(A1, THERE)
        await side.round()
        assert side.offered(resource("x")) == side.offered(A1) == THERE
        side.store.records.pop((A1, OTHER.node))
        side.other_says(A1, {**LISTENS, "heir": "qemu:1/8"})
        await side.round()
        assert side.offered(resource("x")) == side.offered(A1) == replace(THERE, guest="qemu:1/8")

    run(scenario())


@pytest.mark.parametrize("by_hand", [False, True])
def test_an_offer_to_the_released_version_ends_with_its_wish_unless_it_is_made_by_hand_too(side, by_hand):
    plain = replace(THERE, guest="qemu:1")

    async def scenario():
        await side.use(X)
        await side.use(PART)
        side.migrates = True
        side.other_says(resource("x"), RELEASED)
        await side.round()
        assert side.offered(resource("x")) == side.offered(A1) == plain
        if by_hand:
            await side.volumes.handovers.offer([resource("x")], plain)
        side.store.records.pop((ResourceId(WISHES, ("1",)), OTHER.node))
        await side.round()

    run(scenario())
    assert (side.offered(resource("x")), side.offered(A1)) == (plain if by_hand else None, None)


@pytest.mark.parametrize("beside", [{"export": "nvmet as a namespace 1"}, {"claimed": True}], ids=["export", "claim"])
def test_a_disk_that_the_kernel_has_used_since_before_the_daemon_is_not_handed_over(side, beside):
    node = side.node
    node.used = {SECOND: Usage(writers=[WritingProcess(7, "kvm")], **beside)}

    async def scenario():
        node.devices.classifier.record_use(SECOND, Usage(claimed=True))
        assert await node.leases.acquire_for_existing_use(node.devices.known[SECOND].device, budget_s=LONG_S) is None
        side.other_says(B, LISTENS)
        await side.round()

    run(scenario())
    assert side.offered(B) is None


def test_the_paths_of_a_map_are_no_writers_of_a_guest_that_began_before_the_daemon(side):
    node = side.node
    multipath(node)
    node.carriers |= {SECOND, PATH2}
    node.used = {MAP: Usage(writers=[WritingProcess(7, "kvm")])} | {
        dev: Usage(holders=["dm-9"]) for dev in node.carriers
    }

    async def scenario():
        node.devices.classifier.record_use(MAP, Usage(claimed=True))
        assert await node.leases.acquire_for_existing_use(node.devices.known[MAP].device, budget_s=LONG_S) is None
        side.other_says(B, LISTENS)
        await side.round()

    run(scenario())
    assert side.offered(B) == THERE


@pytest.mark.parametrize(("older", "offer", "looks"), [((), THERE, 0), ((4711,), None, 1)])
def test_a_counted_guest_does_not_hide_an_older_writer_from_a_hand_over(side, older, offer, looks):
    node = side.node

    async def scenario():
        await side.use(SECOND)
        pids = (*node.leases.uses.writers()[SECOND], *older)
        node.used = {SECOND: Usage(writers=[WritingProcess(pid, "kvm") for pid in pids])}
        await UncountedUses(node.devices, node.leases.uses, node.disks).scan()
        node.scans = 0
        side.other_says(B, LISTENS)
        await side.round()

    run(scenario())
    assert (side.offered(B), node.scans) == (offer, looks)


def test_a_lun_is_handed_over_by_hand(side):
    async def scenario():
        side.store.seen = (NodeRecord(OTHER, "", (), True),)
        await side.use(SECOND)
        assert (await side.volumes.verbs.handover({"volume": "wwn-b", "to": OTHER.node}))["volume"] == "wwn-b"
        await side.round()

    run(scenario())
    assert side.offered(B) == replace(THERE, guest="qemu:1")


def test_a_disk_that_is_mounted_is_not_handed_over_and_the_remedy_names_it(side, monkeypatch):
    async def scenario():
        await side.use(SECOND)
        monkeypatch.setattr(side.volumes.handovers, "_writer_pids", lambda *_: {KERNEL})
        with pytest.raises(EnforcerError, match="mounted or mapped") as caught:
            await side.volumes.handovers.only_writer([B])
        assert caught.value.hint == f"enforcer uses {B}"

    run(scenario())


def test_an_offer_by_hand_gets_a_new_token_each_time_but_not_beside_its_heir(side):
    async def scenario():
        await side.use(SECOND)
        await side.volumes.handovers.offer([B], THERE)
        first = side.store.ours()[B]
        side.other_holds(B, THERE)
        with pytest.raises(EnforcerError, match="node-2"):
            await side.volumes.handovers.offer([B], THERE)
        assert side.store.ours()[B] == first and side.node.leases.get(B).lease.handover == THERE
        del side.store.records[B, OTHER.node]
        await side.volumes.handovers.offer([B], THERE)
        await side.round()
        assert side.store.ours()[B] > first and side.offered(B) == THERE

    run(scenario())


def test_a_store_without_handovers_is_named(side, monkeypatch):
    acquire = side.store.acquire

    async def by_name_only(claims, facts, *, budget_s):
        return await acquire(frozenset(replace(c, handover=None) for c in claims), facts, budget_s=budget_s)

    monkeypatch.setattr(side.store, "acquire", by_name_only)

    async def scenario():
        await side.use(SECOND)
        with pytest.raises(EnforcerError, match="keeps no hand-overs"):
            await side.volumes.handovers.offer([B], THERE)

    run(scenario())


@pytest.mark.parametrize("by", ["its lease", "the settings"])
def test_a_reserved_lun_is_not_offered(side, by):
    async def scenario():
        await side.use(SECOND)
        await side.use(PART)
        held = side.node.leases.get(B)
        if by == "its lease":
            held.lease = replace(held.lease, guarantee=Guarantee.RESERVATION)
        else:
            side.parts.maps = VolumeMaps(side.node.disks, (), lambda _lun: True)
        with pytest.raises(EnforcerError, match="reserved"):
            await side.volumes.handovers.offer([B], THERE)
        side.other_says(A1, LISTENS)
        await side.round()

    run(scenario())
    assert (side.offered(B), side.offered(A1)) == (None, THERE)


# -- the target --------------------------------------------------------------------------------------------------------


@DISKS
@pytest.mark.parametrize(("options", "guests_named"), [(SOCKET, ["qemu:1"]), (DEFER, [""]), (FILE, []), ("", [])])
def test_only_a_qemu_that_listens_makes_a_wish_that_the_released_version_grants(side, dev, own, options, guests_named):
    side.other_holds(own)
    verdict = run(side.starts(dev, options))
    assert refuses(verdict)
    assert side.wishes == [{"for": str(own), "guest": guest, "heir": f"qemu:1/{GUEST}"} for guest in guests_named]
    assert ("may restore a saved state" in verdict.reason) == (options in (DEFER, FILE))
    assert ("enforcer handover" in verdict.remedy) == (options in (DEFER, FILE))


@DISKS
@pytest.mark.parametrize(
    ("options", "guest", "takes"),
    [
        *((options, f"qemu:1/{GUEST}", True) for options in (SOCKET, DEFER)),
        *((options, "qemu:1", True) for options in (SOCKET, DEFER, FILE)),
        *((options, "qemu:1/7", False) for options in (SOCKET, DEFER, FILE)),
        ("", "qemu:1", False),
    ],
)
def test_an_offer_is_for_the_process_that_wished_or_was_made_by_hand(side, dev, own, options, guest, takes):
    side.other_holds(own, here(guest))
    assert refuses(run(side.starts(dev, options))) is not takes


@pytest.mark.parametrize(
    ("options", "after_s", "takes"), [(FILE, 40, False), (DEFER, 40, False), (SOCKET, 0, True), (FILE, 46, True)]
)
def test_a_restore_does_not_take_what_the_released_version_offers_for_a_wish(
    side, monkeypatch, options, after_s, takes
):
    async def scenario():
        monkeypatch.setattr(guest_wishes, "boot_ns", lambda: 1, raising=False)
        side.other_holds(resource("x"))
        assert refuses(await side.starts(X, SOCKET))
        side.other_holds(resource("x"), here("qemu:1"))
        monkeypatch.setattr(guest_wishes, "boot_ns", lambda: 1 + after_s * 10**9)
        assert refuses(await side.starts(X, options, GUEST + 1)) is not takes

    run(scenario())


def test_an_offer_by_hand_is_for_one_process_by_any_path(side):
    multipath(side.node)
    side.other_holds(B, here("qemu:1"))

    async def scenario():
        assert (await side.starts(MAP, DEFER)).token
        side.node.count(MAP, uses=1)
        assert "being handed over" in (await side.starts(PATH2, DEFER)).reason

    run(scenario())


@pytest.mark.parametrize(
    ("options", "anew", "takes"),
    [(FILE, False, False), (DEFER, False, False), (DEFER, True, True), (SOCKET, False, True)],
)
def test_an_offer_by_hand_is_used_up_by_a_process_that_has_ended(side, options, anew, takes):
    async def scenario():
        side.other_holds(B, here("qemu:1"))
        assert (await side.starts(SECOND, DEFER)).token
        if anew:
            side.other_holds(B, here("qemu:1"))
        assert refuses(await side.starts(SECOND, options, GUEST + 1)) is not takes

    run(scenario())


def test_a_partition_is_not_asked_of_a_node_that_has_the_whole_disk(side):
    side.other_holds(A, here("qemu:1"))
    assert refuses(run(side.starts(PART, SOCKET))) and side.wishes == []


def test_an_heir_does_not_take_the_reservation_from_a_running_guest(side):
    side.parts.maps = VolumeMaps(side.node.disks, (), lambda _lun: True)
    side.other_holds(B, here("qemu:1"))
    assert "reserved at the storage" in run(side.starts(SECOND, SOCKET)).reason and not side.store.ours()


def test_libvirts_own_open_of_a_lun_fails_as_on_a_read_only_disk(side, monkeypatch):
    describe = callers.read_caller
    monkeypatch.setattr(callers, "read_caller", lambda *a, **k: replace(describe(*a, **k), exe="/usr/sbin/libvirtd"))
    side.other_holds(B)
    side.tries = 0
    assert refuses(run(side.open(SECOND)), errno.EROFS)
    side.store.records.clear()
    side.node.disks.write(SECOND, 0, mmp("guest"))  # libvirt goes on, and its QEMU is excused
    refusal = run(side.open(SECOND))
    assert refuses(refusal, errno.EROFS) and refusal.veto == "ext4-mmp"


# -- both write --------------------------------------------------------------------------------------------------------


@DISKS
def test_an_heir_says_that_it_has_written_while_the_source_has_its_lease(side, dev, own):
    async def scenario():
        side.other_holds(own, here("qemu:1"))
        side.has_written(dev, 40)
        token = (await side.starts(dev, DEFER)).token
        side.has_written(dev, 41)
        await side.volumes.double_writes.on_snapshot(await side.store.leases())
        assert [(m.facts["for"], m.facts["wrote"]) for m in side.messages()] == [(str(own), str(token))]
        del side.store.records[own, OTHER.node]
        await side.volumes.double_writes.on_snapshot(await side.store.leases())
        assert side.messages() == []

    run(scenario())


def test_an_heir_says_again_what_the_store_has_lost(side):
    async def scenario():
        side.other_holds(B, here("qemu:1"))
        side.has_written(SECOND, 40)
        assert (await side.starts(SECOND, DEFER)).token
        side.has_written(SECOND, 41)
        await side.volumes.double_writes.on_snapshot(await side.store.leases())
        (lost,) = side.messages()
        del side.store.records[lost.resource, ME.node]
        await side.volumes.double_writes.on_snapshot(await side.store.leases())
        assert [message.facts for message in side.messages()] == [lost.facts]
        asked = len(side.store.facts)
        await side.volumes.double_writes.on_snapshot(await side.store.leases())
        assert len(side.store.facts) == asked

    run(scenario())


def test_an_heir_that_waits_says_nothing(side):
    async def scenario():
        side.other_holds(B, here("qemu:1"))
        side.has_written(SECOND, 40)
        assert (await side.starts(SECOND, DEFER)).token
        await side.volumes.double_writes.on_snapshot(await side.store.leases())

    run(scenario())
    assert side.messages() == []


@DISKS
def test_a_write_of_the_source_after_one_of_the_heir_is_a_conflict(side, dev, own):
    notices = []
    conflicts = ConflictTracker(
        LocalConflictBoard(),
        side.node.devices.entries,
        ME,
        lambda *notice: notices.append(notice[:2]),
        in_handovers=side.volumes.double_writes.conflicts,
    )

    async def after(*counts):
        for sectors in counts:
            side.has_written(dev, sectors)
            await side.round()
            conflicts.start_round()
            await conflicts.finish_round([own])
        return [kind for kind, _ in notices]

    async def scenario():
        await side.use(dev)
        await side.volumes.handovers.offer([own], THERE)
        token = side.other_holds(own, THERE).token
        side.other_says(own, {"wrote": str(token - 1)})  # left over from an earlier hand-over
        assert await after(1, 2, 3) == []
        side.other_says(own, {"wrote": str(token)})
        assert await after(4, 4) == [], "its last write may have come just before the heir's first"
        assert await after(5, 5) == ["conflict"]
        assert notices[0][1].endswith("is written on node-2, but is still written on node-1")
        assert "in use on two nodes" in (await side.starts(dev, "")).reason
        del side.store.records[own, OTHER.node]
        assert await after(6) == ["conflict", "conflict-over"]

    run(scenario())


@pytest.mark.parametrize("own", [(), (B,)], ids=["none", "one"])
def test_the_record_of_another_boot_with_this_name_counts_and_is_left_alone(side, own):
    board, notices = LocalConflictBoard(), []
    twin = DoubleUse(ME.node, "boot-0", B, "sdb is mounted at /srv", (OTHER.node,))
    mine = {r: replace(twin, boot_id=ME.boot_id, resource=r) for r in own}
    conflicts = ConflictTracker(
        board, side.node.devices.entries, ME, lambda *notice: notices.append(notice[:2]), in_handovers=lambda: mine
    )

    async def scenario():
        await board.publish_conflicts([twin])
        for _ in range(3):
            await conflicts.finish_round([B])
            assert await board.read_conflicts() == (twin,)
        assert len(notices) == len(own) + 1
        assert "on another node-1 (boot id boot-0)" in (await side.starts(SECOND, "")).reason
        await board.publish_conflicts([])
        await conflicts.finish_round([B])
        assert await board.read_conflicts() == conflicts.known == tuple(mine.values())

    run(scenario())
