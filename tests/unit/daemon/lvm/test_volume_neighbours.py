# SPDX-License-Identifier: GPL-2.0-or-later
"""Volumes that share a LUN, a grant or a token still have their own fates."""

from __future__ import annotations

import asyncio
import errno
from dataclasses import replace

from lab_node import OTHER, SECOND, B, Node, disk, run
from lab_volumes import X, Y, resource, volume
from lab_waiting import LONG_S, at_rest, pass_s, until

from enforcer.model.disks.resource import Device
from enforcer.model.lease import Granted
from tools.rig.disks import Does


def volumes(node: Node) -> list[Device]:
    node.add(disk(SECOND, "sdb", B, start=0, size_bytes=1 << 24))
    return [node.add(volume(X, 2048, 100)), node.add(volume(Y, 4096, 100))]


def test_cached_blocks_go_when_another_node_releases_one_volume_of_a_joint_grant(node: Node) -> None:
    async def scenario() -> None:
        volumes(node)
        first = node.store.hold(resource("x"), extents=((2048, 100),))
        node.store.records[resource("y"), OTHER.node] = replace(first, resource=resource("y"), extents=((4096, 100),))
        await node.leases.comparison.refresh()
        assert not node.dropped
        del node.store.records[resource("x"), OTHER.node]
        await node.leases.comparison.refresh()
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
        assert SECOND in dict(node.dropped)

    run(scenario())


def test_a_lost_release_yields_to_the_grant_of_a_neighbour(node: Node) -> None:
    turn = asyncio.Lock()

    async def one_at_a_time(call: str) -> None:
        """As the stores on Kubernetes and on sanlock work."""
        async with turn:
            if call == "release":
                await asyncio.Event().wait()

    async def scenario() -> None:
        x, y = volumes(node)
        await node.hold(x)
        node.store.during = one_at_a_time
        pass_s(0)
        giving_back = asyncio.create_task(node.leases.releaser.run())
        await until(turn.locked)
        asking = asyncio.create_task(node.take(y))
        await until(lambda: node.store.calls.count("acquire") == 2)
        for _ in range(5):
            pass_s(1)
            await at_rest()
        made_way = resource("y") in node.store.ours()
        giving_back.cancel()
        asking.cancel()
        assert made_way

    run(scenario())


def test_one_failed_read_of_the_disk_refuses_only_one_use_of_a_joint_grant(node: Node) -> None:
    def fails_once() -> None:
        if node.disks.times(Does.MARKS, SECOND) == 1:
            raise OSError(errno.EIO, "Input/output error")

    async def scenario() -> None:
        both = volumes(node)
        node.disks.first[Does.MARKS, SECOND] = fails_once
        async with node.leases._locks.lock([B]):
            asking = [asyncio.create_task(node.leases.acquire(x, x.dev.minor, {}, budget_s=LONG_S)) for x in both]
            await asyncio.sleep(0)
        outcomes = await asyncio.gather(*asking)
        assert node.store.calls.count("acquire") == 1
        assert [isinstance(each, Granted) for each in outcomes] == [False, True]

    run(scenario())
