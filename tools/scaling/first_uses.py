# SPDX-License-Identifier: GPL-2.0-or-later
"""Counts the work of the whole daemon for the first write-open of each volume or LUN, on the real server of each store.

On etcd every lease promises a cut, as it does beside a revoker. The kernel and the disks are made up. The loop's clock
stands still during the count, so no round of the daemon comes in between, however slow the machine is.

python -m tools.scaling.first_uses [VOLUMES]
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import os
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import Executor
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypeVar, cast
from unittest import mock

from enforcer import settings
from enforcer.daemon.assembly import assemble
from enforcer.daemon.base.loop import DaemonLoop
from enforcer.daemon.base.tasks import DaemonTasks
from enforcer.daemon.leases.grant import peer_uses
from enforcer.daemon.wiring.core import StartOptions
from enforcer.kernel import abi
from enforcer.model.clean_release import CleanRelease
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.model.lease import Claim, Granted
from enforcer.node.run_files import RevokerHeartbeat, read_promises, write_heartbeat
from enforcer.stores.etcd.store import EtcdStore
from enforcer.stores.http.http1 import HttpConnection
from enforcer.stores.sanlock import area
from enforcer.stores.sanlock.store import SanlockStore
from enforcer.util.clock import boot_ns
from tools.lab.kubernetes.control_plane import ControlPlane
from tools.lab.kubernetes.programs import NoKubernetes
from tools.lab.servers.etcd import EtcdServer
from tools.lab.servers.sanlock import SanlockHosts
from tools.rig import many_luns
from tools.rig.disks import Disks
from tools.rig.gate import AskingGate
from tools.rig.group import make_group, map_of, place_of
from tools.scaling import daemon
from tools.scaling.joining import CUT, TTL_S, WITHIN_S, Joined, Server, join

T = TypeVar("T")
_TURNS = 4  # of the loop, in which a piece of work hands over to the next


@dataclass
class Work:
    """The work for one first use, or one release."""

    calls: int = 0  # of Python functions, on the loop and in its threads
    requests: int = 0  # to the server, or to sanlock's disk; those of sanlock itself are left out
    bytes: int = 0  # of their bodies, both ways


def on_each_store(count: int = 100) -> Iterator[tuple[str, Work, Work]]:
    """Name each set-up, with the work for its first and its last use. Raises OSError, EtcdError."""
    with tempfile.TemporaryDirectory(prefix="enforcer-uses-") as place, contextlib.ExitStack() as stack:
        for name, server in _servers(Path(place), stack):
            for what in ("volumes", "LUNs"):
                uses, _ = first_uses(server, Path(place, f"{name}-{what}"), count, luns=what == "LUNs")
                yield f"{name}, {what}", uses[0], uses[-1]


def _servers(place: Path, stack: contextlib.ExitStack) -> Iterator[tuple[str, Server]]:
    etcd = EtcdServer(place, election_ms=200)
    stack.callback(etcd.stop)
    etcd.start()
    yield "etcd", etcd.url
    hosts = SanlockHosts(place)
    stack.callback(hosts.stop)
    yield "sanlock", hosts
    try:
        plane = ControlPlane(place / "plane")
    except NoKubernetes as missing:
        print(f"Kubernetes is left out: {missing}", file=sys.stderr)
        return
    stack.callback(plane.stop)
    plane.start()
    plane.apply_manifest()
    yield "Kubernetes", plane


def first_uses(
    server: Server, where: Path, count: int, *, elsewhere: int = 0, luns: bool = False
) -> tuple[list[Work], Work]:
    """The work for each of ``count`` first uses, and for the release of one of them afterwards.

    ``elsewhere``: another node holds so many other volumes of the group, and has given back as many cleanly.
    ``luns``: whole LUNs take the place of the volumes.
    """
    with asyncio.Runner(loop_factory=_CountingLoop) as runner:
        return runner.run(_first_uses(server, where, count, elsewhere, luns))


class _CountingLoop(DaemonLoop):
    def __init__(self) -> None:
        self._stopped_s = -math.inf
        self._work_now: Work | None = None
        self._under_way = 0  # requests
        super().__init__()

    def time(self) -> float:
        """A stopped clock is also set back: a timer that is nearly due would wake the loop again and again."""
        now_s = time.monotonic()
        return self._stopped_s - WITHIN_S if now_s < self._stopped_s + WITHIN_S else now_s

    def run_in_executor(self, executor: Executor | None, func: Callable[..., T], *args: object) -> asyncio.Future[T]:
        def counted() -> T:
            with _calls_counted(self._work_now):
                return func(*args)

        return super().run_in_executor(executor, counted)

    @contextlib.contextmanager
    def counting_requests(self) -> Iterator[None]:
        send = self._awaited(HttpConnection.send)
        read = area._pread
        write = area._pwrite

        async def counted(connection: HttpConnection, method: str, path: str, payload: bytes, headers: Any) -> Any:
            status, body = await send(connection, method, path, payload, headers)
            self._count(payload + body)
            return status, body

        with (
            mock.patch.object(HttpConnection, "send", counted),
            mock.patch.object(HttpConnection, "open", self._awaited(HttpConnection.open)),
            mock.patch.object(SanlockStore, "_run_with_timeout", self._awaited(SanlockStore._run_with_timeout)),
            mock.patch.object(area, "_pread", lambda fd, at, size: self._count(read(fd, at, size))),
            mock.patch.object(area, "_pwrite", lambda fd, at, data: write(fd, at, self._count(data))),
            mock.patch.object(area, "time", SimpleNamespace(monotonic=self.time)),  # it gets deadlines of this loop
        ):
            yield

    def _awaited(self, call: Callable[..., Awaitable[T]]) -> Callable[..., Awaitable[T]]:
        """Let no count begin during this call."""

        async def noted(*arguments: object) -> T:
            self._under_way += 1
            try:
                return await call(*arguments)
            finally:
                self._under_way -= 1

        return noted

    def _count(self, data: bytes) -> bytes:
        if self._work_now is not None:
            self._work_now.requests += 1
            self._work_now.bytes += len(data)
        return data

    @contextlib.contextmanager
    def stopped(self) -> Iterator[None]:
        """No timer is due within, unless that takes so long that something must hang."""
        self._stopped_s = time.monotonic()
        try:
            with mock.patch.object(peer_uses, "VIEW_VALID_S", WITHIN_S):  # the last round ages by the boot clock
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


async def _first_uses(server: Server, where: Path, count: int, elsewhere: int, luns: bool) -> tuple[list[Work], Work]:
    loop = cast(_CountingLoop, asyncio.get_running_loop())
    with loop.counting_requests():
        async with whole_daemon(server, where, count, elsewhere, luns=luns) as gate:
            with loop.stopped():
                uses = [await loop.work_for(gate.open(device(number, luns))) for number in range(count)]
                if isinstance(server, str):
                    assert len(read_promises(where / "run")) == count, "not every lease promises a cut"
                return uses, await loop.work_for(gate.close(device(0, luns)))


@contextlib.asynccontextmanager
async def whole_daemon(
    server: Server, where: Path, count: int, elsewhere: int, *, luns: bool = False, disks: Disks | None = None
) -> AsyncIterator[AskingGate]:
    """Run a daemon that sees ``count`` free volumes or LUNs. Another node holds the next ``elsewhere``.

    ``disks``: empty ones, in place of those that answer at once.
    """
    gate = AskingGate()
    for each in ("run", "state", "log", "policy.d"):
        (where / each).mkdir(parents=True)
    async with contextlib.AsyncExitStack() as stack:
        joined = await join(server, where, stack)
        await _use_elsewhere(joined, range(count, count + 2 * elsewhere), luns)
        stand_in_for_keeper(gate, where)
        start = _machine(where, joined, disks or Disks(where / "root"), count + 2 * elsewhere, luns)
        await assemble(start, gate.in_force(), DaemonTasks(), stack)
        if elsewhere and not isinstance(server, ControlPlane):  # there, a node learns of a lease when it asks
            await gate.until(device(count, luns), abi.GuardState.ELSEWHERE)
        await gate.open(device(0, luns))  # a daemon does some things only once
        await gate.close(device(0, luns))
        yield gate


def stand_in_for_keeper(gate: AskingGate, where: Path) -> None:
    """Write a deadline and a beat of the revoker that outlast the count."""
    end_ns = boot_ns() + TTL_S * 10**9
    gate.tables.deadline.put(0, abi.DeadlineEntry(deadline_ns=end_ns))
    write_heartbeat(where / "run", RevokerHeartbeat(end_ns, os.getpid(), removes=True))


def device(number: int, luns: bool) -> DevNum:
    """The device of a LUN or a volume of ``whole_daemon``."""
    return DevNum(many_luns.MAJOR, number) if luns else map_of(number)


def _machine(where: Path, joined: Joined, disks: Disks, count: int, luns: bool) -> StartOptions:
    store = "[store]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in joined.settings.items())
    (where / "policy.d/50-san.toml").write_text(daemon.POLICY.replace("multi_attached = false", ""))
    lost = CUT if isinstance(joined.other, EtcdStore) else ""  # as its stand-in for the keeper has it
    (where / "enforcer.toml").write_text(daemon.SETTINGS.format(where=where) + store + lost)
    if luns:
        machine = many_luns.make(disks.root, 0, mounted=0)
        for dev in many_luns.numbers(count):
            machine.lun(f"sd{dev.minor}", dev, many_luns.name(dev.minor), size=many_luns.SECTORS)
    else:
        make_group(disks, count)
    return StartOptions(settings.load(where / "enforcer.toml"), pinned=False, root=disks.root, disks=disks)


async def _use_elsewhere(joined: Joined, numbers: range, luns: bool) -> None:
    """Let the other node take these volumes or LUNs, and give the second half back."""
    store = joined.other
    for number in numbers:
        resource, extents = (ResourceId(many_luns.name(number)), ()) if luns else place_of(number)
        granted = await store.acquire(frozenset({Claim(resource, extents=extents)}), {}, budget_s=WITHIN_S)
        assert isinstance(granted, Granted), granted
        if number in numbers[len(numbers) // 2 :]:
            await store.release_all(
                [CleanRelease(resource, store.holder.node, "", "clean", extents).to_release(granted.token)]
            )


if __name__ == "__main__":
    for setup, first, last in on_each_store(*map(int, sys.argv[1:])):
        print(f"{setup}: first {first}, last {last}, ratio of the calls {last.calls / first.calls:.2f}")
