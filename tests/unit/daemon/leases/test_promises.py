# SPDX-License-Identifier: GPL-2.0-or-later
"""What is promised with a lease, and what the revoker is told of it before anything is written."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path
from unittest import mock
from unittest.mock import Mock

import pytest
from lab_node import A1, A2, BOTH, DISK, ME, PART, PART2, SECOND, A, B, Node, disk, make_node, multipath, run
from lab_waiting import pass_s, until

from enforcer.daemon.devices.guard.guard_leases import GuardLeaseState
from enforcer.daemon.leases.holdings import OwnLease
from enforcer.daemon.leases.ledger import PromiseNotWrittenError
from enforcer.daemon.leases.promises import Promises
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.kernel.abi import GuardState
from enforcer.linux.files import atomic_file
from enforcer.model.disks.resource import DevNum, Mode, ResourceId
from enforcer.model.guarantee import FencingTiers
from enforcer.model.lease import Guarantee, Lease
from enforcer.model.lifecycle import LeaseState, Phase
from enforcer.node import run_files
from enforcer.node.identity import write_session
from enforcer.node.run_files import RevokerHeartbeat, read_promises, read_resets
from enforcer.stores.etcd.session import SessionFacts
from enforcer.util.clock import boot_ns
from tools.rig.leases import lab_promises


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    made = make_node(tmp_path, monkeypatch)
    for name in ("sda", "sdb", "sdc"):
        scsi(made.sysfs, name)
    return made


@pytest.fixture
def promises(node: Node, tmp_path: Path) -> Promises:
    """Of a node whose keeper leaves time for a cut, and whose revoker is at work."""
    write_session(tmp_path, SessionFacts(1, 1, 20), tiers=FencingTiers(cut_s=3.0))
    run_files.write_heartbeat(tmp_path, RevokerHeartbeat(boot_ns(), 1))
    return lab_promises(node.devices.catalogue, tmp_path, store=StoreHealth(adopted=True), root=node.sysfs)


def scsi(root: Path, name: str, subsystem: str = "scsi") -> None:
    device = root / "sys/block" / name / "device"
    device.mkdir(parents=True)
    (device / "state").write_text("running\n")
    (root / "sys/bus" / subsystem).mkdir(parents=True, exist_ok=True)
    (device / "subsystem").symlink_to(root / "sys/bus" / subsystem)


def leased(resource: ResourceId, guarantee: Guarantee = Guarantee.CUT) -> Lease:
    return Lease(resource, Mode.EX, ME, 7, "", guarantee)


def held(*leases: Lease, closing: Collection[ResourceId] = ()) -> dict[ResourceId, OwnLease]:
    phases = {True: Phase.CLOSING, False: Phase.LIVE}
    return {each.resource: OwnLease(each, LeaseState(phases[each.resource in closing], each.token)) for each in leases}


def told(run_dir: Path) -> dict[str, tuple[str, ...]]:
    return {promise.name: promise.lowest for promise in read_promises(run_dir)}


def test_a_device_that_went_before_its_lease_is_not_promised_any_more(
    node: Node, promises: Promises, tmp_path: Path
) -> None:
    promises.publish(held(leased(A1), leased(A2)), [A1, A2])
    node.devices.catalogue.drop(PART)
    promises.publish(held(leased(A2)), [A1])
    assert [promise.dev for promise in read_promises(tmp_path)] == [str(PART2)]


def test_the_disks_below_are_listed_whatever_lies_on_them(node: Node, promises: Promises, tmp_path: Path) -> None:
    node.add(BOTH)
    promises.publish(held(leased(A1)))
    assert told(tmp_path) == {"sda1": ("sda",), "dm-0": ("sda",)}, "not its neighbour, and not the volume's other disk"
    promises.publish(held(leased(A1), leased(B)))
    assert told(tmp_path) == {"sda1": ("sda",), "sdb": ("sdb",), "dm-0": ("sda", "sdb")}
    promises.publish(held(leased(A1, Guarantee.NONE), leased(B, Guarantee.WATCHDOG)))
    assert told(tmp_path) == {}


def test_devices_that_come_and_go_under_a_lease_are_listed_and_a_new_map_costs_one_promise(
    node: Node, promises: Promises, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    texts = Mock(wraps=run_files.promise_text)
    monkeypatch.setattr("enforcer.daemon.leases.promises.promise_text", texts)

    async def a_round() -> dict[str, tuple[str, ...]]:
        texts.reset_mock()
        await asyncio.sleep(0)
        pass_s(1)
        await until(lambda: texts.called)
        return told(tmp_path)

    async def scenario() -> None:
        pass_s(0)
        promises.publish(held(leased(A1)))
        running = asyncio.create_task(promises.run())
        await a_round()
        node.add(BOTH)
        assert await a_round() == {"sda1": ("sda",), "dm-0": ("sda",)}
        assert texts.call_count == 1
        node.add(disk(DevNum(8, 112), "sdh", A))
        assert await a_round() == {"sda1": ("sda", "sdh"), "dm-0": ("sda", "sdh")}
        node.devices.catalogue.drop(BOTH.dev)
        node.add(replace(BOTH, dev=DevNum(253, 1), name="dm-1"))
        assert (await a_round()).keys() == {"sda1", "dm-1"}
        running.cancel()

    run(scenario())


def test_what_may_be_in_use_under_the_promise_of_a_reset_is_listed_too(
    node: Node, promises: Promises, tmp_path: Path
) -> None:
    both = [leased(A1, Guarantee.WATCHDOG), leased(B, Guarantee.WATCHDOG), leased(A2)]
    promises.publish(held(*both))
    assert read_resets(tmp_path) == (str(A1), str(B))
    store = StoreHealth()
    again = lab_promises(node.devices.catalogue, tmp_path, store=store, root=node.sysfs)
    again.publish(held())
    assert read_resets(tmp_path) == (str(A1), str(B)), "what an earlier daemon has told stands until the store has said"
    store.adopted = True
    again.publish(held(*both, closing=[A1]))
    assert read_resets(tmp_path) == (str(B),), "nothing uncounted is left of what is being given back"
    run_files.write(tmp_path / run_files.PROMISED, [])
    with pytest.raises(ValueError, match="is damaged"):
        read_resets(tmp_path)


@pytest.mark.parametrize("again", ["by the next lease", "by itself"])
def test_a_reset_that_could_not_be_listed_is_listed_once_it_can_be(node: Node, tmp_path: Path, again: str) -> None:
    """Else the keeper would take the node for one that writes nothing, and let others have the disk."""
    run_dir, mine = tmp_path / "run", held(leased(A1, Guarantee.WATCHDOG))
    promises = lab_promises(node.devices.catalogue, run_dir, store=StoreHealth(adopted=True), root=node.sysfs)

    async def scenario() -> None:
        run_dir.mkdir()
        pass_s(0)
        running = asyncio.create_task(promises.run())
        await asyncio.sleep(0)
        pass_s(1)
        await until((run_dir / run_files.PROMISED).exists)
        run_dir.rename(tmp_path / "away")
        with pytest.raises(OSError):
            promises.publish(mine, [A1])
        (tmp_path / "away").rename(run_dir)
        if again == "by itself":
            pass_s(1)
            await until(lambda: read_resets(run_dir))
        else:
            promises.publish(mine, [A1])
        assert read_resets(run_dir) == (str(A1),)
        running.cancel()

    run(scenario())


def test_a_revoker_that_should_make_the_cut_and_stays_away_is_reported(
    promises: Promises, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    promises.publish(held(leased(A1)))
    for _ in range(2):
        promises._warn_if_no_revoker()
    assert not caplog.records
    run_files.write_heartbeat(tmp_path, RevokerHeartbeat(boot_ns() - 2 * run_files.DEAD_NS, 1))
    for _ in range(2):
        promises._warn_if_no_revoker()
    (record,) = caplog.records
    assert record.levelname == "CRITICAL" and "no sign of life" in record.getMessage()


def test_a_lease_shows_what_is_closing(node: Node) -> None:
    told: list[tuple[set[ResourceId], set[ResourceId]]] = []

    async def scenario() -> None:
        def tell(held: Mapping[ResourceId, OwnLease], changed: Collection[ResourceId]) -> None:
            assert set(changed) <= {B}
            told.append((set(held), {r for r, each in held.items() if each.guard_state is GuardLeaseState.CLOSING}))

        node.leases._ledger.listener = tell
        await node.hold(node.there[SECOND])
        await node.leases.releaser.release_unused()

    run(scenario())
    assert told[0] == ({B}, set()) and ({B}, {B}) in told and told[-1] == (set(), set())


def test_a_daemon_that_starts_forgets_no_promise(node: Node, promises: Promises, tmp_path: Path) -> None:
    """Its first word, before it has read the store, must not be that nothing is promised."""
    promises.publish(held(leased(A1)))
    store = StoreHealth()
    again = lab_promises(node.devices.catalogue, tmp_path, store=store, root=node.sysfs)
    again.publish(held())
    assert told(tmp_path) == {"sda1": ("sda",)}
    again.publish(held(leased(B)))
    assert told(tmp_path) == {"sda1": ("sda",), "sdb": ("sdb",)}
    store.adopted = True
    again.publish(held(leased(B)))
    assert told(tmp_path) == {"sdb": ("sdb",)}


def test_a_path_that_comes_later_is_listed_too(node: Node, promises: Promises, tmp_path: Path) -> None:
    promises.publish(held(leased(B)))
    node.add(disk(DevNum(8, 32), "sdc", B))
    promises.publish(held(leased(B)))
    assert told(tmp_path) == {"sdb": ("sdb", "sdc"), "sdc": ("sdb", "sdc")}


def test_the_revoker_is_notified_before_the_guard_is(node: Node, promises: Promises, tmp_path: Path) -> None:
    async def acquire(claims, facts, *, budget_s: float) -> object:
        outcome = await type(node.store).acquire(node.store, claims, facts, budget_s=budget_s)
        leases = tuple(replace(lease, guarantee=Guarantee.CUT) for lease in outcome.leases)
        return replace(outcome, leases=leases)

    states: list[GuardState] = []

    def tell(held: Mapping[ResourceId, OwnLease], changed: Collection[ResourceId]) -> None:
        states.append(node.state(SECOND))
        promises.publish(held, changed)

    node.store.acquire = acquire
    node.leases._ledger.listener = tell
    run(node.take(node.there[SECOND]))
    assert states[:1] == [GuardState.FREE] and node.state(SECOND) is GuardState.LIVE
    assert told(tmp_path) == {"sdb": ("sdb",)}

    def cannot(*_: object) -> None:
        raise OSError(28, "No space left on device")

    node.leases._ledger.listener = cannot
    with pytest.raises(OSError):
        run(node.take(node.there[DISK]))
    assert node.state(DISK) is not GuardState.LIVE, "who cannot be told keeps the guard closed"


def test_nothing_is_promised_where_a_rule_only_watches(node: Node, promises: Promises) -> None:
    known = node.devices.known[SECOND]
    assert promises.offer(frozenset({B})).guarantee is Guarantee.CUT
    node.devices.catalogue.remember(replace(known, guarding=replace(known.guarding, audit=True)))
    made = promises.offer(frozenset({B}))
    assert (made.guarantee, made.reason) == (Guarantee.NONE, "a rule only audits what lies on it")


@pytest.mark.parametrize(
    ("what", "word"),
    [
        ("nothing", ""),
        ("no revoker", "not running"),
        ("virtio", "not a SCSI disk"),
        ("multipath and an older revoker", "multipath map"),
        ("system", "holds /var"),
        ("unknown", "no disk of"),
    ],
)
def test_no_cut_is_promised_of_what_cannot_be_cut(
    node: Node, promises: Promises, tmp_path: Path, what: str, word: str
) -> None:
    wanted = B
    match what:
        case "no revoker":
            (tmp_path / run_files.REVOKER).unlink()
        case "virtio":
            scsi(node.sysfs, "vda", "virtio")
            node.add(disk(DevNum(254, 0), "vda", B))
        case "multipath and an older revoker":
            multipath(node)
        case "system":
            node.add(disk(DevNum(253, 3), "dm-3", B, below=(SECOND,), system="holds /var"))
            node.add(disk(SECOND, "sdb", B, system="holds /var"))
        case "unknown":
            wanted = ResourceId("wwn-none")
    made = promises.offer(frozenset({wanted, A}))
    assert made.guarantee is (Guarantee.NONE if word else Guarantee.CUT)
    assert word in made.reason


def test_swap_under_a_lease_is_cut_and_the_systems_own_is_not(node: Node, promises: Promises) -> None:
    promises.publish(held(leased(A1)))
    node.add(disk(PART, "sda1", A1, below=(DISK,), system="holds active swap"))
    node.add(disk(DISK, "sda", A, system="holds active swap"))
    assert promises.guarantee(frozenset({ResourceId("wwn-a", ("p2",))})) is Guarantee.CUT
    node.add(disk(PART2, "sda2", ResourceId("wwn-a", ("p2",)), below=(DISK,), system="holds active swap"))
    assert "swap" in promises.offer(frozenset({A1})).reason, "the neighbour's swap is nobody's lease"


def test_a_map_is_promised_and_listed_with_its_paths(node: Node, promises: Promises, tmp_path: Path) -> None:
    run_files.write_heartbeat(tmp_path, RevokerHeartbeat(boot_ns(), 1, removes=True))
    multipath(node)
    assert promises.guarantee(frozenset({B})) is Guarantee.CUT
    promises.publish(held(leased(B)))
    assert told(tmp_path)["dm-9"] == ("sdb", "sdc", "dm-9")


def test_a_deleted_disk_that_is_still_open_costs_no_promise(node: Node, promises: Promises) -> None:
    node.add(disk(DevNum(8, 48), "sdd", B))
    assert promises.guarantee(frozenset({B})) is Guarantee.CUT


@pytest.mark.parametrize(
    ("what", "word"),
    [
        ("a guarded neighbour", ""),
        ("an older revoker", "older enforcer-revoker"),
        ("pcie", "not attached by a fabric"),
        ("an unguarded neighbour", "nvme0n2, which no rule enforces"),
        ("the system beside it", "nvme0n2, which holds /var"),
    ],
)
def test_a_namespace_is_promised_only_if_nobody_else_needs_its_controllers(
    node: Node, promises: Promises, tmp_path: Path, what: str, word: str
) -> None:
    run_files.write_heartbeat(tmp_path, RevokerHeartbeat(boot_ns(), 1, removes=what != "an older revoker"))
    subsystem, mine = node.sysfs / "sys/devices/subsys0", ResourceId("wwn-n1")
    (subsystem / "nvme0").mkdir(parents=True)
    if what != "pcie":
        (subsystem / "nvme0/delete_controller").touch()
    for number in (1, 2):
        (subsystem / f"nvme0n{number}").mkdir()
        block = node.sysfs / f"sys/block/nvme0n{number}"
        block.mkdir()
        (block / "device").symlink_to(subsystem)
        (block / "dev").write_text(f"259:{number}\n")
    other = ResourceId("private" if what == "an unguarded neighbour" else "wwn-n2")
    node.add(disk(DevNum(259, 1), "nvme0n1", mine))
    node.add(disk(DevNum(259, 2), "nvme0n2", other, system="holds /var" if what == "the system beside it" else ""))
    made = promises.offer(frozenset({mine}))
    assert made.guarantee is (Guarantee.NONE if word else Guarantee.CUT)
    assert word in made.reason


def test_the_log_says_once_why_a_lease_promises_no_cut_although_one_is_set(
    promises: Promises, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    lun = frozenset({A1})
    assert promises.guarantee(lun) is Guarantee.CUT
    write_session(tmp_path, SessionFacts(1, 1, 20), tiers=FencingTiers())
    assert (promises.guarantee(lun), caplog.messages) == (Guarantee.NONE, [])
    write_session(tmp_path, SessionFacts(1, 1, 20), tiers=FencingTiers(cut_s=3.0))
    for silent_s in (3, 4, 5):
        run_files.write_heartbeat(tmp_path, RevokerHeartbeat(boot_ns() - silent_s * 10**9, 1))
        assert promises.guarantee(lun) is Guarantee.NONE
    (said,) = caplog.messages
    assert "promises no cut: enforcer-revoker (pid 1) has given no sign of life" in said
    promises.guarantee(frozenset({B}))
    assert B.lun in caplog.messages[1], "one LUN's warning must not hide another's"


@pytest.fixture
def used() -> set[ResourceId]:
    return {A1}


@pytest.fixture
def arming(node: Node, tmp_path: Path, used: set[ResourceId]) -> Promises:
    run_files.write_deadline(tmp_path, boot_ns() + 10**12, cut_s=3.0, watchdog_s=0.0)
    return lab_promises(
        node.devices.catalogue, tmp_path, store=StoreHealth(adopted=True), root=node.sysfs, used=used.__contains__
    )


@pytest.mark.parametrize(
    ("promised", "cut", "reset"), [(Guarantee.CUT, {"sda1": ("sda",)}, []), (Guarantee.WATCHDOG, {}, [str(A1)])]
)
def test_a_disk_in_use_is_listed_before_its_grant_and_then_its_lease_decides(arming, tmp_path, promised, cut, reset):
    assert arming.arm([A1, B], promised) is promised
    arming.publish({})
    assert (told(tmp_path), list(read_resets(tmp_path))) == (cut, reset)
    arming.publish(held(leased(A1, Guarantee.NONE)), [A1])
    assert not told(tmp_path) and not read_resets(tmp_path)


@pytest.mark.parametrize("promised", [Guarantee.CUT, Guarantee.WATCHDOG])
def test_the_next_daemons_keep_a_disk_listed_until_one_has_seen_its_lease(arming, node, tmp_path, promised) -> None:
    def restarted() -> Promises:
        promises = lab_promises(node.devices.catalogue, tmp_path, store=StoreHealth(adopted=True), root=node.sysfs)
        promises.publish({}, [B])
        return promises

    arming.arm([A1], promised)
    before = told(tmp_path), read_resets(tmp_path)
    restarted()
    last = restarted()
    assert (told(tmp_path), read_resets(tmp_path)) == before != ({}, ())
    last.publish(held(leased(A1, promised)), [A1])
    restarted()
    assert not told(tmp_path) and not read_resets(tmp_path)


@pytest.mark.parametrize("promised", [Guarantee.CUT, Guarantee.WATCHDOG])
def test_a_disk_stays_listed_although_the_next_daemon_cannot_read_the_file_at_first(arming, node, tmp_path, promised):
    arming.arm([A1], promised)
    before = told(tmp_path), read_resets(tmp_path)
    with mock.patch.object(Path, "read_text", side_effect=OSError(errno.ENFILE, "too many open files")):
        promises = lab_promises(node.devices.catalogue, tmp_path, store=StoreHealth(adopted=True), root=node.sysfs)
        with pytest.raises(OSError, match="too many open files"):
            promises.publish({})
    promises.publish({}, [B])
    assert (told(tmp_path), read_resets(tmp_path)) == before != ({}, ())


def test_a_disk_is_armed_although_the_start_could_not_read_the_file(arming, node, tmp_path):
    with mock.patch.object(Path, "read_text", side_effect=OSError):
        promises = lab_promises(
            node.devices.catalogue, tmp_path, store=StoreHealth(adopted=True), root=node.sysfs, used=bool
        )
    assert promises.arm([A1], Guarantee.CUT) is Guarantee.CUT
    assert told(tmp_path) == {"sda1": ("sda",)}


def test_a_lease_is_published_by_the_next_call_if_its_own_has_failed(node, tmp_path):
    lease = held(leased(A1, Guarantee.CUT))
    with mock.patch.object(Path, "read_text", side_effect=OSError):
        promises = lab_promises(node.devices.catalogue, tmp_path, store=StoreHealth(adopted=True), root=node.sysfs)
        with pytest.raises(OSError):
            promises.publish(lease, [A1])
    promises.publish(lease, [B])
    assert told(tmp_path) == {"sda1": ("sda",)}


@pytest.mark.parametrize("text", ["{", "[]", '{"armed": [1]}', '{"armed": {"a": []}}'])
def test_damaged_promises_are_logged_at_the_start_and_not_overwritten(node, tmp_path, caplog, text) -> None:
    (tmp_path / run_files.PROMISED).write_text(text)
    promises = lab_promises(node.devices.catalogue, tmp_path, store=StoreHealth(), root=node.sysfs)
    assert "cannot read" in caplog.text
    with pytest.raises(ValueError):
        promises.publish({})


def test_a_disk_whose_grant_never_comes_is_listed_until_its_use_ends(arming, used, tmp_path) -> None:
    async def scenario() -> None:
        arming.arm([A1], Guarantee.CUT)
        running = asyncio.create_task(arming.run())
        await asyncio.sleep(1.2)  # one look
        assert told(tmp_path)
        used.clear()
        await until(lambda: not told(tmp_path))
        running.cancel()

    run(scenario())


@pytest.mark.usefixtures("promises", "arming")
def test_the_lease_of_a_pool_does_not_weaken_the_promise_of_its_members_in_use(node, tmp_path) -> None:
    pool, state = ResourceId("name:pool:md-" + "01" * 16), StoreHealth(adopted=True)
    both = lab_promises(
        node.devices.catalogue, tmp_path, store=state, root=node.sysfs, used=(A1, B).__contains__, members=lambda _: [B]
    )
    assert both.arm([pool, A1], Guarantee.CUT) is Guarantee.CUT
    assert told(tmp_path).keys() == {"sda1", "sdb"}


def test_a_disk_in_use_promises_nothing_if_it_would_be_cut_at_once(arming, tmp_path) -> None:
    run_files.write_deadline(tmp_path, boot_ns(), cut_s=3.0, watchdog_s=0.0)
    assert (arming.arm([A1], Guarantee.CUT), told(tmp_path)) == (Guarantee.NONE, {})


def test_a_disk_in_use_promises_nothing_while_the_revoker_cannot_be_notified(arming, tmp_path) -> None:
    (tmp_path / run_files.PROMISED).mkdir()
    assert [arming.arm([A1], Guarantee.CUT) for _ in range(2)] == [Guarantee.NONE] * 2


def test_a_use_that_promised_nothing_gets_no_promise_from_a_store_that_has_lost_its_lease(arming) -> None:
    arming.publish(held(leased(A1, Guarantee.NONE)))
    assert arming.arm([A1], Guarantee.CUT) is Guarantee.NONE


@pytest.mark.parametrize("guarantee", [Guarantee.CUT, Guarantee.WATCHDOG])
def test_without_space_only_a_live_lease_that_the_file_lacks_is_held_up(promises, tmp_path, guarantee):
    old, new = leased(A1, guarantee), leased(B, guarantee)
    promises.publish(held(old), [A1])
    with mock.patch.object(atomic_file, "write", side_effect=OSError(errno.ENOSPC, "No space left on device")):
        with pytest.raises(PromiseNotWrittenError):
            promises.publish(held(old, new), [B])
        promises.publish(held(old, new, closing=[B]), [A1, B])
        promises.publish(held(old, leased(B, Guarantee.NONE)), [A1, B])
        promises.publish({}, [A1, B])
    assert told(tmp_path) or read_resets(tmp_path)
    promises.publish({}, [])
    assert not told(tmp_path) and not read_resets(tmp_path)


def test_leases_that_only_share_a_token_lack_their_promises_each_by_itself(promises: Promises) -> None:
    def mounted(lun: str, target: str) -> tuple[Lease, GuardLeaseState]:
        return Lease(ResourceId(lun), Mode.EX, ME, 7, "", Guarantee.NONE, {"target": target}), GuardLeaseState.LIVE

    leases = [mounted("wwn-a", "/a"), mounted("wwn-b", "/b"), mounted("virtio-c", "/b")]
    found = promises.missing_guarantees(leases, lambda lun: lun.startswith("wwn-"))
    assert {r for r, guarantee in found.items() if guarantee is Guarantee.RESERVATION} == {ResourceId("wwn-a")}
