# SPDX-License-Identifier: GPL-2.0-or-later
"""Devices that come, change and go while the daemon runs."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest
from lab_node import MAP, SECOND, B, Node, disk, make_node, run
from lab_waiting import until

from enforcer.daemon.hotplug.hotplug import Hotplug
from enforcer.kernel.abi import GuardFlag, GuardState
from enforcer.model.disks.resource import Device, DevNum, ResourceId

NEW = DevNum(8, 48)


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    return make_node(tmp_path, monkeypatch)


@asynccontextmanager
async def listening(node: Node) -> AsyncIterator[Hotplug]:
    with closing(Hotplug(node.devices, node.leases.partitions, lambda: None, on_scanned=lambda _: None)) as hotplug:
        task = asyncio.create_task(hotplug.run())
        yield hotplug
        assert not task.done()
        task.cancel()


def comes(node: Node, device: Device) -> None:
    """The kernel has it; the daemon has not heard of it yet."""
    node.there[device.dev] = device


def test_a_new_device_is_guarded_as_its_rule_says(node: Node) -> None:
    async def scenario() -> None:
        async with listening(node) as hotplug:
            comes(node, disk(NEW, "sdd", ResourceId("wwn-d")))
            hotplug.schedule_scan(NEW, added=True)
            await until(lambda: node.entry(NEW) is not None)
            assert node.state(NEW) is GuardState.FREE

    run(scenario())


class SlowLook:
    """The next look at a device sees it as it is now, and tells so when ``go_on`` is set."""

    def __init__(self, node: Node, dev: DevNum) -> None:
        self.seen, self.go_on = threading.Event(), threading.Event()
        self._resolve, self._dev = node.resolve, dev
        node.devices.scanner._identities.resolve = self.resolve

    def resolve(self, dev: DevNum) -> Device:
        found = self._resolve(dev)
        if dev == self._dev and not self.seen.is_set():
            self.seen.set()
            self.go_on.wait()
        return found


def test_a_device_that_went_while_it_was_scanned_stays_unknown(node: Node) -> None:
    """Its number may be another disk's by the time the look is over."""
    slow = SlowLook(node, NEW)

    async def scenario() -> None:
        async with listening(node) as hotplug:
            comes(node, disk(NEW, "sdd"))
            hotplug.schedule_scan(NEW)
            await until(slow.seen.is_set)
            del node.there[NEW]
            node.devices.classifier.forget(NEW)
            slow.go_on.set()
            comes(node, disk(SECOND, "sdb", B, system="holds /usr"))
            hotplug.schedule_scan(SECOND)  # looked at after the other
            await until(lambda: node.state(SECOND) is GuardState.UNGUARDED)
            assert node.entry(NEW) is None and NEW not in node.devices.known

    run(scenario())


def test_a_request_for_a_disk_is_judged_by_the_one_that_has_the_number_now(node: Node) -> None:
    slow = SlowLook(node, NEW)

    async def scenario() -> None:
        comes(node, disk(NEW, "sdd"))
        finding = asyncio.create_task(node.devices.scanner.scan_for_use([NEW]))
        await until(slow.seen.is_set)
        comes(node, disk(NEW, "sde", ResourceId("wwn-e")))
        slow.go_on.set()
        (found,) = await finding
        assert found.name == "sde" and node.state(NEW) is GuardState.FREE

    run(scenario())


@pytest.mark.parametrize("newer", ["a request", "a table is loaded"])
def test_a_slow_scan_does_not_undo_what_is_known_since(node: Node, newer: str) -> None:
    """A map that was nobody's business may lie on a shared disk by the time the look is over."""
    node.add(disk(MAP, "dm-9", size_bytes=1 << 20))
    assert node.state(MAP) is GuardState.UNGUARDED
    slow = SlowLook(node, MAP)

    async def scenario() -> None:
        looking = asyncio.create_task(node.devices.scanner.scan([MAP]))
        await until(slow.seen.is_set)
        node.devices.scanner.expect_table(node.there[MAP])
        comes(node, disk(MAP, "dm-9", B, below=(SECOND,), size_bytes=1 << 20))
        if newer == "a request":
            await node.devices.scanner.scan_for_use([MAP])
        slow.go_on.set()
        await looking
        await node.devices.classifier.reclassify()  # the policy is reloaded
        assert node.entry(MAP) is None or node.state(MAP) is GuardState.FREE
        await node.devices.scanner.scan([MAP])
        assert node.state(MAP) is GuardState.FREE

    run(scenario())


def test_a_device_that_comes_while_all_are_listed_stays_known(node: Node) -> None:
    """The list is of a moment before. Other nodes must hear that this one sees the disk."""
    listed, go_on = threading.Event(), threading.Event()

    def slowly() -> tuple[DevNum, ...]:
        found = tuple(node.there)
        listed.set()
        go_on.wait()
        return found

    node.devices.scanner._identities.devices = slowly

    async def scenario() -> None:
        async with listening(node) as hotplug:
            looking = asyncio.create_task(node.devices.scanner.scan_all())
            await until(listed.is_set)
            comes(node, disk(NEW, "sdd", ResourceId("wwn-d")))
            hotplug.schedule_scan(NEW, added=True)
            await until(lambda: NEW in node.devices.known)
            del node.there[SECOND]
            go_on.set()
            await looking
            assert node.state(NEW) is GuardState.FREE and "wwn-d" in node.devices.publication.luns()
            await node.devices.scanner.scan_all()
            assert SECOND not in node.devices.known

    run(scenario())


def test_after_lost_events_everything_is_scanned(node: Node) -> None:
    async def scenario() -> None:
        async with listening(node) as hotplug:
            comes(node, disk(NEW, "sdd", ResourceId("wwn-d")))
            del node.there[SECOND]
            hotplug._uevents.take_rescan = lambda: True
            hotplug._on_uevents()
            await until(lambda: NEW in node.devices.known)
            assert SECOND not in node.devices.known and node.entry(SECOND) is None

    run(scenario())


@pytest.mark.parametrize("size", [0, 1 << 24], ids=["empty", "started during the look"])
def test_an_array_without_members_is_marked_as_unstarted(node: Node, size: int) -> None:
    array = node.add(disk(DevNum(9, 1), "md1", size_bytes=size)).dev
    assert (node.state(array), node.entry(array).flags) == (GuardState.UNGUARDED, GuardFlag.UNSTARTED)


@pytest.mark.parametrize("seen_empty", [True, False])
def test_an_array_that_is_first_opened_while_it_is_scanned_gets_its_entry(node: Node, seen_empty: bool) -> None:
    """That open changes the array's sequence number without an event."""
    array = DevNum(9, 1)
    if seen_empty:
        node.add(disk(array, "md1"))
    slow = SlowLook(node, array)
    identities = node.devices.scanner._identities
    identities.generation = lambda dev: (str(dev), str(slow.go_on.is_set()))
    identities.resolve_many = lambda devices: [(identities.generation(dev), identities.resolve(dev)) for dev in devices]

    async def scenario() -> None:
        async with listening(node) as hotplug:
            comes(node, disk(array, "md1", B, below=(SECOND,), size_bytes=1 << 24))
            hotplug.schedule_scan(array)
            await until(slow.seen.is_set)
            slow.go_on.set()
            await until(lambda: node.entry(array) is not None and node.state(array) is GuardState.FREE)

    run(scenario())
