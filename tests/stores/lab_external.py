# SPDX-License-Identifier: GPL-2.0-or-later
"""gfs_clusterd on a socket, and a proxy that keeps lines back."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from lab_cluster import GFS_CLUSTERD, Node, external
from lab_script import ME, Json
from lab_waiting import LONG_S

from enforcer.model.lease import Holder
from tools.lab.servers.listening import listens


def serve(shared: Path, socket: Path) -> subprocess.Popen[bytes]:
    """A gfs_clusterd that listens."""
    command = [sys.executable, "-I", "-S", str(GFS_CLUSTERD), str(shared), "--socket", str(socket)]
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL)
    assert listens(str(socket), process)
    return process


async def soon(true: Callable[[], Awaitable[bool]]) -> bool:
    """Whether it becomes true."""
    end = time.monotonic() + LONG_S
    while not await true():
        if time.monotonic() > end:
            return False
        await asyncio.sleep(0.02)
    return True


class LineProxy:
    """Between a store and its peer: requests that ``hold`` picks go on when ``go`` is set, the others at once."""

    def __init__(self, path: Path, peer: Path) -> None:
        self.path, self.peer = path, peer
        self.hold: Callable[[Json], bool] = lambda request: False
        self.held: list[Json] = []
        self.calls: list[Json] = []
        self.meeting, self.go = asyncio.Event(), asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> LineProxy:
        self._server = await asyncio.start_unix_server(self._serve, str(self.path))
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        for task in self._tasks:
            task.cancel()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        up_reader, up_writer = await asyncio.open_unix_connection(str(self.peer))
        self._spawn(self._back(up_reader, writer))
        while line := await reader.readline():
            request = json.loads(line)
            self.calls.append(request)
            if self.hold(request):
                self.held.append(request)
                self.meeting.set()
                self._spawn(self._later(up_writer, line))
            else:
                up_writer.write(line)
        up_writer.close()

    async def _back(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while line := await reader.readline():
            writer.write(line)

    async def _later(self, writer: asyncio.StreamWriter, line: bytes) -> None:
        await self.go.wait()
        writer.write(line)

    def _spawn(self, work: Any) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def behind_a_proxy(shared: Path, scenario: Callable[[Node, Node, LineProxy], Awaitable[Any]]) -> None:
    """One node whose lines can be kept back, another that sees what becomes of it."""

    async def run() -> None:
        async with LineProxy(shared / "proxy.sock", shared / "peer.sock") as proxy:
            one = Node(ME, external(ME, shared, path=str(proxy.path)))
            other = Holder("node-2", "boot-of-node-2", "s1")
            two = Node(other, external(other, shared))
            try:
                await one.store.open()
                await two.store.open()
                await scenario(one, two, proxy)
            finally:
                await one.store.close()
                await two.store.close()

    process = serve(shared / "gfs", shared / "peer.sock")
    try:
        asyncio.run(run())
    finally:
        process.kill()
        process.wait()


async def held(node: Node) -> dict[str, tuple[str, int]]:
    return {str(h.lease.resource): (h.lease.holder.node, h.lease.token) for h in await node.store.leases()}
