# SPDX-License-Identifier: GPL-2.0-or-later
"""Nodes of the released version, which run its own code, and nodes of today's share one etcd during an upgrade."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import released_program
from lab_asking import play
from lab_cluster import Cluster, Node
from lab_waiting import LONG_S

from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Denied, Granted
from enforcer.model.lease_names import resource_of
from enforcer.stores.conflict_board import DoubleUse

CODE = Path(released_program.__file__).parent / "samples/stores/etcd-node.zip"
PROGRAM = Path(__file__).parents[1] / "released_etcd_node.py"


class OldNode:
    """A process of the released version."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    @classmethod
    async def boot(cls, cluster: Cluster, name: str) -> OldNode:
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            *("-S", "-P", str(PROGRAM), str(cluster.where), cluster.cluster, name),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env={**os.environ, "PYTHONPATH": str(CODE)},
        )
        node = cls(process)
        assert (await node._answer()).startswith(str(CODE)), "it runs its own code"
        return node

    async def ask(self, question: str, *arguments: object) -> Any:
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps([question, *arguments]).encode() + b"\n")
        return await self._answer()

    async def _answer(self) -> Any:
        assert self._process.stdout is not None
        async with asyncio.timeout(LONG_S):
            line = await self._process.stdout.readline()
        assert line, "it has ended; see what it wrote to stderr"
        return json.loads(line)

    async def end(self) -> None:
        """Without a goodbye: its session goes on until the next one takes it up."""
        if self._process.returncode is None:
            self._process.kill()
        await self._process.wait()


def share(cluster: Cluster, scenario: Callable[[Node, OldNode], Awaitable[None]]) -> None:
    """Let a node of today's version, node-1, and one of the released version, node-2, use one etcd."""

    async def both(c: Cluster) -> None:
        new, old = await c.boot("node-1"), await OldNode.boot(c, "node-2")
        try:
            await scenario(new, old)
        finally:
            await old.end()

    play(cluster, both)


def test_old_and_new_nodes_exclude_each_other(etcd_cluster: Cluster) -> None:
    async def scenario(new: Node, old: OldNode) -> None:
        for lun in (f"lun-{number}" for number in range(10)):
            mine, (theirs, in_the_way) = await asyncio.gather(new.take(lun), old.ask("take", lun))
            assert isinstance(mine, Granted) != bool(theirs)
            if isinstance(mine, Denied):
                assert [held.lease.holder.node for held in mine.blocking] == ["node-2"]
                await old.ask("give", theirs, lun)
                assert (await new.must_take(lun)).token > theirs
            else:
                assert in_the_way == ["node-1"]
                await new.give(mine.token, lun)
                assert (await old.ask("take", lun))[0] > mine.token

    share(etcd_cluster, scenario)


def test_old_and_new_nodes_exchange_the_same_data(etcd_cluster: Cluster) -> None:
    """After each change, whoever made it. Today's node keeps a copy of the records."""

    async def scenario(new: Node, old: OldNode) -> None:
        async def compare() -> None:
            now = await new.store.take_snapshot()
            held = {str(h.lease.resource): [h.lease.holder.node, h.lease.token, h.liveness] for h in await now.leases()}
            assert held == await old.ask("held")
            assert {lun: [*last] for lun, last in (await now.last_grants()).items()} == await old.ask("last")
            assert {n.holder.node: sorted(n.luns) for n in await now.nodes() if n.live} == await old.ask("seen")
            assert [f"{use.node} {use.resource}" for use in now.posted_conflicts()] == await old.ask("posted")

        await compare()
        token, _ = await old.ask("take", "a/p1", "b")
        await compare()
        granted = await new.must_take("a/p2")
        await compare()
        await old.ask("publish", "a", "b")
        await new.store.publish(frozenset({"a"}), "d")
        await compare()
        await old.ask("post", "c")
        await new.store.conflict_board().publish_conflicts(
            [DoubleUse("node-1", "boot-of-node-1", ResourceId("d"), "in use", ("x",))]
        )
        await compare()
        await old.ask("give", token, "b")
        await new.give(granted.token, "a/p2")
        await old.ask("post")
        await compare()

    share(etcd_cluster, scenario)


@pytest.mark.parametrize("upgrade", [True, False], ids=["upgraded", "downgraded"])
def test_a_node_keeps_its_leases_when_its_version_changes(etcd_cluster: Cluster, upgrade: bool) -> None:
    async def scenario(c: Cluster) -> None:
        watching = await c.boot("node-9")
        old = await OldNode.boot(c, "node-1")
        token, _ = await old.ask("take", "a") if upgrade else (0, [])
        if upgrade:
            await old.end()
        new = await c.boot("node-1")
        if upgrade:
            await new.store.forget_old_boots()
            assert {str(lease.resource): lease.token for lease in await new.store.adopt()} == {"a": token}
            assert (await new.must_take("a")).token == token
        else:
            token = (await new.must_take("a")).token
            assert await old.ask("adopt") == {"a": token}
            assert await old.ask("take", "a") == [token, []]
            await old.end()
        answer = await watching.take("a")
        assert isinstance(answer, Denied) and [held.lease.token for held in answer.blocking] == [token]

    play(etcd_cluster, scenario)


def test_an_old_node_sees_the_lease_of_a_name_and_leaves_it_alone(etcd_cluster: Cluster) -> None:
    vip = str(resource_of("vip web/1"))

    async def scenario(new: Node, old: OldNode) -> None:
        granted = await new.must_take(vip)
        assert (await old.ask("held"))[vip] == ["node-1", granted.token, "live"]
        assert await old.ask("take", vip) == [0, ["node-1"]]
        assert await old.ask("adopt") == {} and await old.ask("last") == {}
        assert await old.ask("take", "lun-1") != [0, []], "its disks are as before"
        await new.give(granted.token, vip)
        assert vip not in await old.ask("held")

    share(etcd_cluster, scenario)
