# SPDX-License-Identifier: GPL-2.0-or-later
"""A read-only mount of a read-only device is a reader. It shares its lease, and writes only with a fresh view."""

from __future__ import annotations

import errno
from dataclasses import replace

import pytest
from lab_court import Court, entry, mount, refuses
from lab_node import DISK, ME, OTHER, PART, SAN, SECOND, B, Node, run

from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.kernel.abi import AskFlag, GuardFlag, GuardState, Op
from enforcer.model.disks.resource import DevNum, Mode
from enforcer.model.intent import Effect, Verdict
from enforcer.model.lease import Claim, Denied, Guarantee, Lease, LeaseStatus
from enforcer.storage.filesystems.companions import Companions
from enforcer.storage.usage.scan import Usage
from enforcer.stores.exclusion import guarantee_for_modes
from enforcer.stores.rebuilding import changes_for_rebuild
from tools.rig.disks import Does

BESIDE = replace(SAN, read_beside_writer=True)


def flag(node: Node, dev: DevNum, value: int) -> None:
    place = node.sysfs / "sys/dev/block" / str(dev)
    place.mkdir(parents=True, exist_ok=True)
    (place / "ro").write_text(f"{value}\n")


def read(court: Court, fstype: bytes = b"ext4") -> Verdict:
    """Mount it read-only. If that is permitted, it is in use."""
    _, verdict = court.judge(mount(flags=AskFlag.READ_ONLY, fstype=fstype))
    if verdict.effect is Effect.PERMIT:
        court.node.count(SECOND, uses=1)
        court.node.leases.acquirer.end_permit(5)
    return verdict


def make_writable(court: Court) -> Verdict:
    return court.judge(entry(Op.WRITABLE, arg=SECOND.to_kernel(), syscall_nr=16))[1]


def modes(node: Node) -> set[Mode]:
    return {lease.mode for (_, holder), lease in node.store.records.items() if holder == ME.node}


@pytest.fixture(autouse=True)
def read_only(node: Node) -> None:
    flag(node, SECOND, 1)


def test_a_reader_shares_the_lease_and_it_opens_the_device_for_nobody_else(court: Court, node: Node) -> None:
    node.store.hold(B, mode=Mode.PR)
    assert read(court).reader
    assert modes(node) == {Mode.PR}
    assert node.state(SECOND) is GuardState.FREE
    assert "a reader has" in court.judge(entry())[1].reason


@pytest.mark.parametrize("lacks", ["the flag", "a type that obeys it", "a read-only journal", "an unused device"])
def test_every_other_read_only_mount_is_exclusive(court: Court, node: Node, lacks: str) -> None:
    flag(node, SECOND, int(lacks != "the flag"))
    court.beside = Companions((PART,) if lacks == "a read-only journal" else ())
    node.count(SECOND, uses=int(lacks == "an unused device"))
    verdict = read(court, b"f2fs" if lacks == "a type that obeys it" else b"ext4")
    assert (verdict.effect, verdict.reader, modes(node)) == (Effect.PERMIT, False, {Mode.EX})
    assert not node.leases.readers.all()


def test_a_writable_mount_gets_the_errno_after_which_mount_tries_read_only(court: Court, node: Node) -> None:
    node.store.hold(B, mode=Mode.PR)
    _, verdict = court.judge(mount())
    assert refuses(verdict, errno.EACCES)
    assert "blockdev --setrw /dev/sdb" in verdict.remedy


@pytest.mark.parametrize(
    ("theirs", "value", "setro", "rule"),
    [(Mode.PR, 0, True, False), (Mode.EX, 0, True, True), (Mode.EX, 1, False, True)],
)
def test_a_refusal_names_the_fix(court: Court, node: Node, theirs: Mode, value: int, setro: bool, rule: bool) -> None:
    node.store.hold(B, mode=theirs)
    flag(node, SECOND, value)
    remedy = read(court).remedy
    assert ("blockdev --setro /dev/sdb" in remedy, "read_beside_writer" in remedy) == (setro, rule)
    node.leases.readers.forget_unused()
    assert not node.leases.readers.all()


def test_a_device_that_is_made_writable_while_the_mount_waits_is_refused(court: Court, node: Node) -> None:
    async def meanwhile(_call: str) -> None:
        flag(node, SECOND, 0)

    node.store.during = meanwhile
    assert refuses(read(court))


def test_a_rule_lets_a_reader_in_beside_a_writer_and_it_never_becomes_one(court: Court, node: Node) -> None:
    court.rules(BESIDE)
    node.store.hold(B)
    run(node.leases.comparison.refresh())
    assert GuardFlag.BESIDE in GuardFlag(node.entry(SECOND).flags)
    assert read(court).reader
    node.store.records.clear()
    assert refuses(make_writable(court))
    assert modes(node) == set()


def test_a_reader_becomes_a_writer_once_it_is_alone(court: Court, node: Node) -> None:
    theirs = node.store.hold(B, mode=Mode.PR)
    read(court)
    assert refuses(make_writable(court))
    assert SECOND in node.leases.readers
    del node.store.records[B, theirs.holder.node]
    assert make_writable(court).effect is Effect.PERMIT
    assert (modes(node), node.state(SECOND)) == ({Mode.EX}, GuardState.LIVE)
    assert SECOND not in node.leases.readers


@pytest.mark.parametrize("heard", [True, False])
def test_a_reader_that_has_lost_its_lease_never_becomes_a_writer(court: Court, node: Node, heard: bool) -> None:
    read(court)
    node.store.records.clear()  # a writer has come and gone
    if heard:
        run(node.leases.comparison.refresh())
        assert read(court).reader  # a second mount takes a new lease, and joins the old superblock
    for _ in range(2):
        assert "another node's writes" in make_writable(court).reason
    assert SECOND in node.leases.readers


def test_the_entry_and_the_lease_go_with_the_reader(court: Court, node: Node) -> None:
    read(court)
    node.leases.readers.forget_unused()
    assert SECOND in node.leases.readers
    node.count(SECOND, uses=0)
    flag(node, SECOND, 0)
    assert court.judge(mount())[1].effect is Effect.PERMIT
    assert (modes(node), node.leases.readers.all()) == ({Mode.EX}, {})


@pytest.mark.parametrize(("used", "mode"), [({}, Mode.PR), ({SECOND: Usage(mounted_at=["/srv"])}, Mode.EX)])
def test_a_use_that_a_scan_has_noted_makes_a_reader_exclusive_only_while_it_lasts(court, node, used, mode) -> None:
    node.devices.classifier.record_use(SECOND, Usage(mounted_at=["/srv"]))
    node.used = used
    assert read(court).effect is Effect.PERMIT
    assert modes(node) == {mode}


def test_a_lease_of_readers_covers_no_other_use(court: Court, node: Node) -> None:
    read(court)
    assert node.leases.is_covered(node.there[SECOND])
    node.leases.readers.remove(SECOND)  # as the kernel does at a remount while it does not enforce
    assert not node.leases.is_covered(node.there[SECOND])
    assert run(node.leases.acquire_for_existing_use(node.there[SECOND], budget_s=5)) is None
    assert modes(node) == {Mode.EX}


@pytest.mark.parametrize("offered", Guarantee)
def test_nothing_is_cut_reset_or_reserved_for_a_reader(offered: Guarantee) -> None:
    assert guarantee_for_modes([Claim(B, Mode.PR)], offered) is Guarantee.NONE


def test_in_a_rebuilt_store_a_reader_yields_to_a_writer_of_any_token() -> None:
    reader, writer = Lease(B, Mode.PR, ME, 9, ""), Lease(B, Mode.EX, OTHER, 0, "")
    assert changes_for_rebuild([reader, writer], {ME.node, OTHER.node}, {}, "stop").drop == [reader]


def test_the_flag_is_set_after_the_entry_and_before_the_permit(court: Court, node: Node) -> None:
    entered = []
    node.disks.first[Does.SETRO, SECOND] = lambda: entered.append(SECOND in node.leases.readers)
    assert read(court).reader
    assert entered == [True]


@pytest.mark.parametrize(("of_disk", "flagged"), [(0, PART), (1, DISK)])
def test_a_partition_gets_the_flag_where_it_is_read_only(
    court: Court, node: Node, of_disk: int, flagged: DevNum
) -> None:
    blocks = node.sysfs / "sys/dev/block"
    (blocks / str(PART)).rename(blocks / str(DISK) / "sda1")
    (blocks / str(PART)).symlink_to(f"{DISK}/sda1")
    (blocks / str(PART) / "partition").write_text("1\n")
    (blocks / str(DISK) / "dev").write_text(f"{DISK}\n")
    flag(node, DISK, of_disk)
    run(node.leases.readers.set_flags([PART, SECOND]))
    assert [dev for what, dev in node.disks.done if what is Does.SETRO] == [flagged, SECOND]


def test_a_device_whose_flag_cannot_be_set_gets_no_reader(court: Court, node: Node) -> None:
    node.disks.fail(Does.SETRO, SECOND)
    verdict = read(court)
    assert refuses(verdict)
    assert "cannot be kept read-only" in verdict.reason


def test_a_reader_without_its_reservation_stays_a_reader(
    court: Court, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def take(_self: object, _leases: object, **_: object) -> Denied:
        return Denied(LeaseStatus.UNKNOWN, "not reserved")

    read(court)
    monkeypatch.setattr(Reservations, "join", take)
    assert "not reserved" in make_writable(court).reason
    assert SECOND in node.leases.readers
    assert node.state(SECOND) is GuardState.FREE


def test_an_external_store_is_not_asked_to_make_a_reader_a_writer(court: Court, node: Node) -> None:
    read(court)
    node.store.name = "external"
    assert "umount it here" in make_writable(court).remedy
    assert modes(node) == {Mode.PR}


def test_a_refusal_says_that_the_lease_may_stay_exclusive(court: Court, node: Node) -> None:
    read(court)
    node.store.loses["acquire"] = 1
    assert "may stay exclusive until you umount" in make_writable(court).reason
    assert modes(node) == {Mode.EX}


def test_a_reader_without_a_lease_releases_a_left_over_one(court: Court, node: Node) -> None:
    court.rules(BESIDE)
    run(node.hold(node.there[SECOND]))
    assert read(court).reader
    assert modes(node) == set()


def test_a_use_under_a_lease_of_readers_is_reported_as_a_writer(court: Court, node: Node) -> None:
    rebuild = node.round_parts().store_rebuild()
    read(court)
    assert [lease.mode for lease in run(rebuild._gather()).uses] == [Mode.PR]
    node.leases.readers.remove(SECOND)
    assert [lease.mode for lease in run(rebuild._gather()).uses] == [Mode.EX]
