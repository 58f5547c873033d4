# SPDX-License-Identifier: GPL-2.0-or-later
"""The guard table's entry of a device, from what the policy says, what is held, and what others hold."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from lab_node import Node, disk

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.guard.guard_leases import GuardLease, GuardLeaseState, covers, most_specific
from enforcer.daemon.devices.guard.guarded_swap import FILE
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.wiring.devices import make_devices
from enforcer.kernel import abi
from enforcer.kernel.abi import GuardFlag, GuardState
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.policy.engine import DeviceGuard, PolicyFacts
from enforcer.policy.rules import Policy
from enforcer.storage.dmtable import DmTable
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.identity.system import SWAP, SystemDevices
from tools.rig.leases import no_outdated_stacks
from tools.rig.tables import DictTable, DictTables

LUNS = ("wwn-a", "wwn-b")
resources = st.builds(
    ResourceId, st.sampled_from(LUNS), st.lists(st.sampled_from(["p1", "p2", "lv"]), max_size=3).map(tuple)
)
grips = st.dictionaries(
    resources, st.builds(GuardLease, st.sampled_from(GuardLeaseState), st.integers(1, 99)), max_size=4
)
POLICY = Policy(generation=9)


class Guards(DictTable):
    """The guard table."""

    writes = 0

    def put(self, key: int, value: abi.GuardTableEntry) -> None:
        super().put(key, value)
        self.writes += 1


def none(**_: object) -> SystemDevices:
    return SystemDevices()


def devices(
    system: Callable[..., SystemDevices] = none, *, deadline: bool = True, run_dir: Path | None = None
) -> Devices:
    tables = DictTables()
    tables.guard = Guards()
    identities = Identities.of_hardware(Path("/nonexistent"), node="node-1")
    return make_devices(
        tables,
        identities,
        policy=CurrentPolicy(POLICY),
        system=system,
        deadline=deadline,
        run_dir=run_dir,
        alone=False,
        outdated=no_outdated_stacks(),
    )


def known(*names: ResourceId, minor: int = 0, problem: str = "", guarding: DeviceGuard | None = None) -> KnownDevice:
    device = Device(DevNum(8, minor), f"sd{minor}", tuple(sorted(names)), (), problem=problem)
    return KnownDevice(device, guarding or DeviceGuard(guarded=True, errno=16, rule="san"), PolicyFacts())


def remember(table: Devices, known: KnownDevice) -> None:
    table.catalogue.remember(known)
    table.table.write(known)


def publish(
    table: Devices, held: dict[ResourceId, GuardLease], others: frozenset[ResourceId] = frozenset[ResourceId]()
) -> None:
    """All that is held now, and by whom."""
    gone = dict.fromkeys(table.table.leases)
    table.entries.set_leases({**gone, **held}, {lun: [r for r in others if r.lun == lun] for lun in LUNS})


@given(resources, resources, resources)
def test_covers_is_an_order(a: ResourceId, b: ResourceId, c: ResourceId) -> None:
    assert covers(a, a)
    assert not (covers(a, b) and covers(b, a)) or a == b
    assert not (covers(a, b) and covers(b, c)) or covers(a, c)
    assert (covers(a, b) or covers(b, a)) == a.overlaps(b)


@given(st.lists(resources, max_size=5), resources)
def test_most_specific_is_the_narrowest_that_covers(held: list[ResourceId], wanted: ResourceId) -> None:
    found = most_specific(held, wanted)
    covering = [h for h in held if covers(h, wanted)]
    if found is None:
        assert not covering
    else:
        assert found in covering and len(found.path) == max(len(h.path) for h in covering)


@given(st.sets(resources, max_size=3), grips, st.frozensets(resources, max_size=2), st.booleans(), st.booleans())
def test_live_only_with_a_live_lease_on_everything(
    wanted: set[ResourceId],
    held: dict[ResourceId, GuardLease],
    others: frozenset[ResourceId],
    deadline: bool,
    broken: bool,
) -> None:
    table = devices(deadline=deadline)
    publish(table, held, others)
    entry = table.table.build_entry(known(*wanted, problem="no name" if broken else ""))
    taken = any(mine.overlaps(other) for mine in wanted for other in others)
    covering = [most_specific(held, r) for r in wanted]
    whole = (
        bool(wanted) and not broken and all(c is not None and held[c].state is GuardLeaseState.LIVE for c in covering)
    )
    assert (entry.state == GuardState.LIVE) == (whole and not taken)
    assert (entry.state == GuardState.ELSEWHERE) == taken
    assert entry.state in (GuardState.LIVE, GuardState.ELSEWHERE, GuardState.FREE, GuardState.CLOSING)
    assert entry.error == -16 and entry.generation == 9
    assert bool(entry.flags & GuardFlag.DEADLINE) == deadline and not entry.flags & GuardFlag.AUDIT
    if entry.state == GuardState.LIVE:
        assert entry.token == max(held[c].token for c in covering if c is not None)
    else:
        assert entry.token == 0


@given(st.sets(resources, max_size=3), grips, st.frozensets(resources, max_size=2))
def test_what_no_rule_matches(
    wanted: set[ResourceId], held: dict[ResourceId, GuardLease], others: frozenset[ResourceId]
) -> None:
    table = devices()
    publish(table, held, others)
    entry = table.table.build_entry(known(*wanted, guarding=DeviceGuard(guarded=False)))
    assert (entry.state, entry.flags, entry.error) == (GuardState.UNGUARDED, 0, 0)


@pytest.mark.parametrize(("errno", "error"), [(16, -16), (1, -1), (0, -16)])
def test_a_refusal_has_an_errno_always(errno: int, error: int) -> None:
    guarding = DeviceGuard(guarded=True, errno=errno, audit=True)
    entry = devices(deadline=False).table.build_entry(known(ResourceId("wwn-a"), guarding=guarding))
    assert (entry.state, entry.error, entry.flags) == (GuardState.FREE, error, GuardFlag.AUDIT)


def test_closing_is_stricter_than_live() -> None:
    a, b = ResourceId("wwn-a"), ResourceId("wwn-b")
    table = devices()
    publish(table, {a: GuardLease(GuardLeaseState.LIVE, 1), b: GuardLease(GuardLeaseState.CLOSING, 2)})
    assert table.table.build_entry(known(a)).state == GuardState.LIVE
    assert table.table.build_entry(known(b)).state == GuardState.CLOSING
    assert table.table.build_entry(known(a, b)).state == GuardState.CLOSING


@given(st.lists(st.tuples(grips, st.frozensets(resources, max_size=2)), max_size=5))
def test_the_table_never_lags_behind(steps: list[tuple[dict[ResourceId, GuardLease], frozenset[ResourceId]]]) -> None:
    """Whatever changes are published, and in what order, every entry is what entry() says now."""
    table = devices()
    all_known = [
        known(ResourceId("wwn-a"), minor=0),
        known(ResourceId("wwn-a", ("p1",)), minor=1),
        known(ResourceId("wwn-a", ("p2",)), ResourceId("wwn-b"), minor=2),
        known(ResourceId("wwn-b", ("p1", "lv")), minor=3),
    ]
    for each in all_known:
        remember(table, each)
    guard: Guards = table.table._tables.guard
    for held, others in steps:
        publish(table, held, others)
        for each in all_known:
            assert bytes(guard[each.device.dev.to_kernel()]) == bytes(table.table.build_entry(each))
        writes = guard.writes
        publish(table, dict(held), others)
        assert guard.writes == writes


def test_forgotten_devices_leave_the_table() -> None:
    table = devices()
    one = known(ResourceId("wwn-a"))
    remember(table, one)
    table.classifier.forget(one.device.dev)
    guard: Guards = table.table._tables.guard
    assert guard == {} and table.known == {}


@pytest.mark.parametrize("counts", [abi.LedgerEntry(uses=1), abi.LedgerEntry(inflight=1)])
def test_a_device_that_is_gone_but_open_goes_on_to_count(counts: abi.LedgerEntry) -> None:
    table = devices()
    a = ResourceId("wwn-a")
    one = known(a)
    remember(table, one)
    publish(table, {a: GuardLease(GuardLeaseState.LIVE, 1)})
    table.table._tables.ledger[one.device.dev.to_kernel()] = counts
    table.classifier.forget(one.device.dev)
    guard: Guards = table.table._tables.guard
    assert guard == {} and table.entries.devices_keeping(a) == [one.device.dev]


@given(grips)
def test_uses_are_counted_for_exactly_one_guard_lease(held: dict[ResourceId, GuardLease]) -> None:
    table = devices()
    one = known(ResourceId("wwn-a", ("p1",)))
    remember(table, one)
    publish(table, held)
    counted = [r for r in held if table.entries.devices_keeping(r)]
    assert counted == ([found] if (found := most_specific(held, ResourceId("wwn-a", ("p1",)))) else [])


def test_a_map_without_a_table_is_nothing_yet(node: Node) -> None:
    """What it will lie on is not known, so it is not free either: whoever opens it first is asked for."""
    number = DevNum(253, 7)
    node.add(disk(number, "dm-7"))
    assert node.entry(number) is None
    node.add(disk(number, "dm-7", size_bytes=4096))
    assert node.state(number) is GuardState.UNGUARDED
    node.map_of_table = number
    node.devices.scanner.expect_table(node.devices.scanner.map_of(DmTable("late", "", None, ())))
    assert node.entry(number) is None, "a table is about to be loaded"


@pytest.mark.parametrize(
    ("entry", "system"),
    [
        (None, True),  # swap from before the first daemon
        (GuardState.UNGUARDED, True),
        (GuardState.LIVE, False),
        (GuardState.CLOSING, False),
        (GuardState.FREE, False),  # its lease is gone: all the more
    ],
)
def test_swap_is_the_systems_unless_the_table_says_that_it_was_guarded(entry: GuardState | None, system: bool) -> None:
    def found(*, guarded: Callable[[DevNum], bool]) -> SystemDevices:
        return SystemDevices({} if guarded(DevNum(8, 1)) else {DevNum(8, 1): SWAP})

    mine = devices(found)
    if entry is not None:
        mine.table._tables.guard.put(DevNum(8, 1).to_kernel(), abi.GuardTableEntry(state=entry))
    assert bool(mine.scanner.refresh_system_devices()) is system


def test_guarded_swap_is_remembered_until_it_is_off(tmp_path: Path) -> None:
    """Without its rule, and by a daemon whose table is new, the swap is none of the node's own all the same."""
    active, told = [DevNum(8, 1)], list[str]()

    def found(*, guarded: Callable[[DevNum], bool]) -> SystemDevices:
        return SystemDevices({dev: SWAP for dev in active if not guarded(dev)}, tuple(told))

    mine = devices(found, run_dir=tmp_path)
    mine.table._tables.guard.put(DevNum(8, 1).to_kernel(), abi.GuardTableEntry(state=GuardState.LIVE))
    assert not mine.scanner.refresh_system_devices()
    mine.table._tables.guard.put(DevNum(8, 1).to_kernel(), abi.GuardTableEntry(state=GuardState.UNGUARDED))
    assert not mine.scanner.refresh_system_devices()
    assert not devices(found, run_dir=tmp_path).scanner.refresh_system_devices()
    active.clear()
    told.append("/proc/swaps cannot be read")
    assert not mine.scanner.refresh_system_devices()
    told.clear()
    active.append(DevNum(8, 1))
    assert not devices(found, run_dir=tmp_path).scanner.refresh_system_devices(), "nobody has seen it go off"
    active.clear()
    again = devices(found, run_dir=tmp_path)
    assert not again.scanner.refresh_system_devices()
    active.append(DevNum(8, 1))
    assert again.scanner.refresh_system_devices() and devices(found, run_dir=tmp_path).scanner.refresh_system_devices()


def test_no_swap_is_the_nodes_own_if_what_was_remembered_cannot_be_read(tmp_path: Path) -> None:
    def found(*, guarded: Callable[[DevNum], bool]) -> SystemDevices:
        return SystemDevices({} if guarded(DevNum(8, 1)) else {DevNum(8, 1): SWAP})

    (tmp_path / FILE).write_text("8:1\n8:")
    assert not devices(found, run_dir=tmp_path).scanner.refresh_system_devices()
