# SPDX-License-Identifier: GPL-2.0-or-later
"""What single events cost on a node with ten times the LUNs. Lines are counted, so a scan without calls shows too."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path
from types import FrameType

import pytest
from lab_node import SECOND, Node, disk, make_node, run
from lab_waiting import until

import enforcer
from enforcer.daemon.hotplug.hotplug import Hotplug
from enforcer.model.disks.resource import DevNum, ResourceId

# Not cluster/: the store of these tests looks at all leases. test_etcd_many_nodes.py counts a real one.
COUNTED = tuple(str(Path(enforcer.__file__).with_name(part)) for part in ("daemon", "kernel", "policy"))
FEW, MANY = 10, 100
TENFOLD, NOTHING_MORE = 12, 1.5
Event = Callable[[Node], Awaitable[object]]


async def a_grant(node: Node) -> None:
    await node.take(node.there[SECOND])


async def a_round_over_the_partition_tables(node: Node) -> None:
    await node.leases.partitions.read_unknown()


async def another_node_sees_one_more_lun(node: Node) -> None:
    await node.devices.classifier.set_seen_by({"wwn-0": frozenset({"node-2"})})


async def another_node_sees_all_luns(node: Node) -> None:
    await node.devices.classifier.set_seen_by(
        {each.resources[0].lun: frozenset({"node-2"}) for each in node.there.values()}
    )


async def a_uevent_for_every_disk(node: Node) -> None:
    threads: list[int] = []
    node.devices.scanner._identities.resolve = lambda dev: threads.append(threading.get_ident()) or node.resolve(dev)
    with closing(Hotplug(node.devices, node.leases.partitions, lambda: None, on_scanned=lambda _: None)) as hotplug:
        task = asyncio.create_task(hotplug.run())
        for dev in node.there:
            hotplug.schedule_scan(dev)
        await until(lambda: len(threads) >= len(node.there))
        task.cancel()
    assert threading.get_ident() not in threads


async def another_policy(node: Node) -> None:
    looked: list[DevNum] = []
    node.devices.scanner._identities.resolve = looked.append
    await node.devices.classifier.reclassify()
    assert looked == []


async def lines(node: Node, luns: int, event: Event) -> int:
    """Of the product, on the loop. All the added LUNs are leased."""
    for number in range(luns):
        dev = DevNum(240, number)
        node.add(disk(dev, f"sd{number}x", ResourceId(f"wwn-{number}")))
        await node.devices.scanner.scan([dev])
        await node.hold(node.there[dev])
    await node.devices.classifier.set_seen_by({})
    found = 0

    def count(frame: FrameType, what: str, _argument: object) -> object:
        nonlocal found
        found += what == "line"
        return count if frame.f_code.co_filename.startswith(COUNTED) else None

    before = sys.gettrace()
    sys.settrace(count)
    try:
        await event(node)
    finally:
        sys.settrace(before)
    return found


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("event", "most"),
    [
        (a_grant, NOTHING_MORE),
        (a_round_over_the_partition_tables, TENFOLD),
        (another_node_sees_one_more_lun, TENFOLD),
        (another_node_sees_all_luns, TENFOLD),
        (a_uevent_for_every_disk, TENFOLD),
        (another_policy, TENFOLD),
    ],
)
def test_ten_times_the_luns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, event: Event, most: float) -> None:
    few, many = (run(lines(make_node(tmp_path / str(luns), monkeypatch), luns, event)) for luns in (FEW, MANY))
    assert 0 < many <= most * few
