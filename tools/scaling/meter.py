# SPDX-License-Identifier: GPL-2.0-or-later
"""Measures the requests, bytes and CPU time that a node's work costs it and its store."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from subprocess import Popen
from typing import Protocol

from tools.scaling.traffic import Traffic


class Counting(Protocol):
    """A client that counts what it sends and gets."""

    @property
    def traffic(self) -> Traffic: ...


@dataclass(frozen=True, slots=True)
class Cost:
    """Of one piece of work on one node."""

    what: str
    requests: float
    bytes: float
    node_s: float  # CPU time
    server_s: float  # CPU time of all the store's processes together

    def row(self) -> str:
        """Format it for a table, in KiB and ms."""
        times = f"{self.node_s * 1e3:>9.2f}{self.server_s * 1e3:>9.2f}"
        return f"  {self.what:<48}{self.requests:>9.1f}{self.bytes / 1024:>10.1f}{times}"


def a_second(shares: Sequence[tuple[Cost, float]]) -> Cost:
    """Add up pieces of work, each with the number of times that a node does it in a second."""
    return Cost(
        "each node and second, while nothing changes",
        sum(cost.requests * share for cost, share in shares),
        sum(cost.bytes * share for cost, share in shares),
        sum(cost.node_s * share for cost, share in shares),
        sum(cost.server_s * share for cost, share in shares),
    )


class Meter:
    """Measures what this process and the servers do meanwhile. Their work while idle is taken off."""

    def __init__(self, servers: Iterable[Popen[bytes] | None]) -> None:
        self._pids = [server.pid for server in servers if server is not None]
        self.idle = 0.0  # share of a CPU

    async def learn_idle(self, seconds: float = 1.0) -> None:
        before, began = self._server_s(), time.monotonic()
        await asyncio.sleep(seconds)
        self.idle = (self._server_s() - before) / (time.monotonic() - began)

    async def cost(
        self, what: str, times: int, clients: Sequence[Counting], work: Callable[[], Awaitable[object]]
    ) -> Cost:
        """``work`` does it so many ``times``, through these clients."""
        said, began = _said(clients), time.monotonic()
        node_s, server_s = time.process_time(), self._server_s()
        await work()
        node_s, passed_s = time.process_time() - node_s, time.monotonic() - began
        server_s = max(0.0, self._server_s() - server_s - self.idle * passed_s)
        more = _said(clients) - said
        return Cost(what, more.requests / times, more.bytes / times, node_s / times, server_s / times)

    def _server_s(self) -> float:
        """CPU time so far, by the first field of each thread's schedstat (Documentation/scheduler/sched-stats.rst)."""
        spent = 0
        for pid in self._pids:
            for task in Path(f"/proc/{pid}/task").iterdir():
                with contextlib.suppress(OSError):  # a thread that has just ended
                    spent += int((task / "schedstat").read_text().split()[0])
        return spent / 1e9


def _said(clients: Sequence[Counting]) -> Traffic:
    traffic = [client.traffic for client in clients]
    return Traffic(sum(each.requests for each in traffic), sum(each.bytes for each in traffic))
