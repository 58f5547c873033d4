# SPDX-License-Identifier: GPL-2.0-or-later
"""Volumes that share a LUN, a grant or a token still have their own fates."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from lab_node import OTHER, SECOND, B, Node, disk, run
from lab_volumes import X, Y, resource, volume

from enforcer.model.resource import Device


def volumes(node: Node) -> list[Device]:
    node.add(disk(SECOND, "sdb", B, start=0, size_bytes=1 << 24))
    return [node.add(volume(X, 2048, 100)), node.add(volume(Y, 4096, 100))]


def test_cached_blocks_go_when_another_node_releases_one_volume_of_a_joint_grant(node: Node) -> None:
    async def scenario() -> None:
        volumes(node)
        first = node.store.hold(resource("x"), extents=((2048, 100),))
        node.store.records[resource("y"), OTHER.node] = replace(first, resource=resource("y"), extents=((4096, 100),))
        await node.leases.refresh()
        assert not node.dropped
        del node.store.records[resource("x"), OTHER.node]
        await node.leases.refresh()
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
        assert SECOND in dict(node.dropped)

    run(scenario())
