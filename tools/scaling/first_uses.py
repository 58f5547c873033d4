# SPDX-License-Identifier: GPL-2.0-or-later
"""Counts the work of the whole daemon for the first write-open of each volume of a group, on a real etcd.

Every lease promises a cut, as it does beside a revoker. The kernel and the disks are made up. The loop's clock stands
still during the count, so no round of the daemon comes in between, however slow the machine is.

python -m tools.scaling.first_uses [VOLUMES]
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import Executor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar, cast
from unittest import mock

from enforcer import settings
from enforcer.cluster.etcd import joining
from enforcer.cluster.etcd.client import EtcdClient
from enforcer.cluster.etcd.http1 import Connection
from enforcer.cluster.etcd.session import EtcdSession
from enforcer.cluster.etcd.store import EtcdStore
from enforcer.cluster.identity import holder, write_session
from enforcer.daemon.assembly import Start, put_together
from enforcer.daemon.loop import Loop
from enforcer.daemon.tasks import Tasks
from enforcer.kernel import abi
from enforcer.lost.files import Beat, read_promises, write_beat
from enforcer.model.clean_release import CleanRelease
from enforcer.model.clock import boot_ns
from enforcer.model.guarantee import Tiers
from enforcer.model.lease import Claim, Granted, Holder
from tools.lab.etcd import EtcdServer
from tools.rig.disks import Disks
from tools.rig.gate import AskingGate
from tools.rig.group import make_group, map_of, place_of
from tools.scaling import daemon

T = TypeVar("T")
_TTL_S = 600  # nobody renews a session here
_WITHIN_S = 120
_TURNS = 4  # of the loop, in which a piece of work hands over to the next
_TIERS = Tiers(cut_s=5)
_STORE = '[store]\nkind = "etcd"\ncluster = "{cluster}"\nendpoints = ["{url}"]\nttl = "{ttl_s}s"\n'


@dataclass
class Work:
    """The work for one first use, or one release."""

    calls: int = 0  # of Python functions, on the loop and in its threads
    requests: int = 0  # to etcd
    bytes: int = 0  # of their bodies, both ways


def calls_of_first_uses(count: int = 100) -> list[int]:
    """The Python calls of each first use, on an etcd of its own. Raises OSError, EtcdError."""
    with tempfile.TemporaryDirectory(prefix="enforcer-uses-") as place:
        server = EtcdServer(Path(place), election_ms=200)
        try:
            server.start()
            return [work.calls for work in first_uses(server.url, Path(place), count)[0]]
        finally:
            server.stop()


def first_uses(url: str, where: Path, count: int, *, elsewhere: int = 0) -> tuple[list[Work], Work]:
    """The work for each of ``count`` first uses, and for the release of one of them afterwards.

    ``elsewhere``: another node holds so many other volumes of the group, and has given back as many cleanly.
    """
    with asyncio.Runner(loop_factory=_CountingLoop) as runner:
        return runner.run(_first_uses(url, where, count, elsewhere))


class _CountingLoop(Loop):
    def __init__(self) -> None:
        self._stopped_s = -math.inf
        self._work_now: Work | None = None
        self._under_way = 0  # requests
        super().__init__()

    def time(self) -> float:
        """A stopped clock is also set back: a timer that is nearly due would wake the loop again and again."""
        now_s = time.monotonic()
        return self._stopped_s - _WITHIN_S if now_s < self._stopped_s + _WITHIN_S else now_s

    def run_in_executor(self, executor: Executor | None, func: Callable[..., T], *args: object) -> asyncio.Future[T]:
        def counted() -> T:
            with _calls_counted(self._work_now):
                return func(*args)

        return super().run_in_executor(executor, counted)

    def counting_requests(self) -> contextlib.AbstractContextManager[object]:
        send = Connection.send

        async def counted(connection: Connection, method: str, path: str, payload: bytes, headers: Any) -> Any:
            self._under_way += 1
            try:
                status, body = await send(connection, method, path, payload, headers)
            finally:
                self._under_way -= 1
            if self._work_now is not None:
                self._work_now.requests += 1
                self._work_now.bytes += len(payload) + len(body)
            return status, body

        return mock.patch.object(Connection, "send", counted)

    @contextlib.contextmanager
    def stopped(self) -> Iterator[None]:
        """No timer is due within, unless that takes so long that something must hang."""
        self._stopped_s = time.monotonic()
        try:
            yield
        finally:
            self._stopped_s = -math.inf

    async def work_for(self, step: Awaitable[None]) -> Work:
        """Let the daemon come to rest, and count a step with what follows it at once."""
        quiet = 0
        while quiet < _TURNS:
            await asyncio.sleep(0)
            quiet = 0 if self._under_way or self._unfinished else quiet + 1
        work = self._work_now = Work()
        with _calls_counted(work):
            await step
            for _ in range(_TURNS):
                await asyncio.sleep(0)
        self._work_now = None
        return work


@contextlib.contextmanager
def _calls_counted(work: Work | None) -> Iterator[None]:
    """In this thread."""

    def note(_frame: object, event: str, _argument: object) -> None:
        if work is not None and event == "call":
            work.calls += 1

    before = sys.getprofile()
    sys.setprofile(note)
    try:
        yield
    finally:
        sys.setprofile(before)


async def _first_uses(url: str, where: Path, count: int, elsewhere: int) -> tuple[list[Work], Work]:
    loop = cast(_CountingLoop, asyncio.get_running_loop())
    with loop.counting_requests():
        async with whole_daemon(url, where, count, elsewhere) as gate:
            with loop.stopped():
                uses = [await loop.work_for(gate.open(map_of(volume))) for volume in range(count)]
                assert len(read_promises(where / "run")) == count, "not every lease promises a cut"
                return uses, await loop.work_for(gate.close(map_of(0)))


@contextlib.asynccontextmanager
async def whole_daemon(url: str, where: Path, count: int, elsewhere: int) -> AsyncIterator[AskingGate]:
    """Run a daemon that sees ``count`` free volumes. Another node holds the next ``elsewhere`` volumes."""
    cluster = f"uses-{os.urandom(8).hex()}"
    gate = AskingGate()
    start = _machine(where, _STORE.format(cluster=cluster, url=url, ttl_s=_TTL_S), count + 2 * elsewhere)
    run_dir = where / "run"
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(mock.patch.object(joining, "ROUND_S", 0.0))  # no other daemon will answer
        client = EtcdClient([url], per_try_s=_WITHIN_S)
        stack.push_async_callback(client.close)
        await _use_elsewhere(client, cluster, range(count, count + 2 * elsewhere))
        session = EtcdSession(client, cluster, holder("node-1", run_dir), ttl_s=_TTL_S, tiers=_TIERS)
        write_session(run_dir, await session.open(), "", _TIERS)
        gate.tables.deadline.put(0, abi.Deadline(deadline_ns=session.deadline_ns))
        write_beat(run_dir, Beat(boot_ns() + _TTL_S * 10**9, os.getpid(), removes=True))
        await put_together(start, gate.in_force(), Tasks(), stack)
        if elsewhere:
            await gate.until(map_of(count), abi.GuardState.ELSEWHERE)
        await gate.open(map_of(0))  # a daemon does some things only once
        await gate.close(map_of(0))
        yield gate


def _machine(where: Path, store: str, volumes: int) -> Start:
    for each in ("run", "state", "log", "policy.d"):
        (where / each).mkdir(parents=True)
    (where / "policy.d/50-san.toml").write_text(daemon.POLICY.replace("multi_attached = false", ""))
    (where / "enforcer.toml").write_text(daemon.SETTINGS.format(where=where) + store)
    disks = Disks(where / "root")
    make_group(disks, volumes)
    return Start(settings.load(where / "enforcer.toml"), pinned=False, root=disks.root, disks=disks)


async def _use_elsewhere(client: EtcdClient, cluster: str, volumes: range) -> None:
    """Let another node take these volumes, and give the second half back."""
    other = Holder("node-2", "boot-2", "session-2")
    session = EtcdSession(client, cluster, other, ttl_s=_TTL_S)
    await session.open()
    store = EtcdStore(client, cluster, other, session=lambda: session.facts, ttl_s=_TTL_S)
    for number, (resource, extents) in enumerate(map(place_of, volumes)):
        granted = await store.acquire(frozenset({Claim(resource, extents=extents)}), {}, budget_s=_WITHIN_S)
        assert isinstance(granted, Granted), granted
        if number >= len(volumes) // 2:
            await store.release_clean(CleanRelease(resource, other.node, "", "clean", extents), granted.token)


if __name__ == "__main__":
    calls = calls_of_first_uses(*map(int, sys.argv[1:]))
    print(f"Python calls of the first use: {calls[0]}, of the last: {calls[-1]}, ratio {calls[-1] / calls[0]:.2f}")
