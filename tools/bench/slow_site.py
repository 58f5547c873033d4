# SPDX-License-Identifier: GPL-2.0-or-later
"""The two sides of the part ``elapsed``: the whole daemon and a real sanlock, each on storage with a latency."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import time
from collections.abc import AsyncIterator, Awaitable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from enforcer.kernel import abi
from enforcer.model.disks.resource import DevNum
from enforcer.storage.commands.sending import SgIo
from tools.bench import like_lvmlockd
from tools.lab import process
from tools.lab.kubernetes.control_plane import ControlPlane
from tools.lab.machines.slow_disk import SlowDisk, slow_disk
from tools.lab.servers.etcd import EtcdServer
from tools.lab.servers.sanlock import SanlockHosts
from tools.rig.disks import SECTOR, Disks
from tools.rig.gate import AskingGate
from tools.scaling import first_uses, joining

SYSTEM_PYTHON = "/usr/bin/python3"
_PERSISTENT_RESERVE_IN = 0x5E
_NOTHING_RESERVED = bytes(8)  # a generation, and an empty list
_AFTER_S = 0.05  # the daemon writes its records after the answers


@dataclass(frozen=True, slots=True)
class Took:
    """What one piece of work has cost the daemon."""

    seconds: float
    cpu_s: float
    commands: int  # to the LUNs; those to the disk of the sanlock store are left out
    refused: int


class _SlowDisks(Disks):
    """Made-up disks whose reads and SCSI commands each wait for one real request."""

    answers_inquiry = True

    def __init__(self, root: Path, behind: SlowDisk) -> None:
        super().__init__(root)
        self._behind = behind
        self.commands = 0

    def read(self, dev: DevNum, offset: int, length: int) -> bytes:
        self._wait(length)
        return super().read(dev, offset, length)

    def ioctl(self, dev: DevNum, request: int, argument: Any) -> Any:
        if isinstance(argument, SgIo):
            self._wait(SECTOR)
            if ctypes.string_at(argument.cmdp, 1)[0] == _PERSISTENT_RESERVE_IN:
                ctypes.memmove(argument.dxferp, _NOTHING_RESERVED, len(_NOTHING_RESERVED))
                argument.resid = argument.dxfer_len - len(_NOTHING_RESERVED)
                return 0
        return super().ioctl(dev, request, argument)

    def _wait(self, size: int) -> None:
        self.commands += 1
        self._behind.read(size)


class Daemon:
    """A running daemon with free volumes or LUNs. Release them after each use."""

    def __init__(self, gate: AskingGate, disks: _SlowDisks, devices: Sequence[DevNum]) -> None:
        self._gate = gate
        self._disks = disks
        self._devices = devices
        self._used: list[DevNum] = []

    async def mount_one(self) -> Took:
        """Mount the first."""
        return await self._timed(self._use(self._devices[0], mount=True))

    async def open_in_sequence(self) -> Took:
        """Open each for writing, after the answer for the one before."""

        async def work() -> int:
            return sum([await self._use(dev) for dev in self._devices])

        return await self._timed(work())

    async def open_at_once(self) -> Took:
        """Open all for writing, each by a caller of its own."""

        async def work() -> int:
            return sum(await asyncio.gather(*map(self._use, self._devices)))

        return await self._timed(work())

    async def release(self) -> Took:
        """End all uses at once, and wait until their leases have gone."""

        async def work() -> int:
            for dev in self._used:
                self._gate.end_use(dev)
            while self._used:
                await self._gate.until(self._used.pop(0), abi.GuardState.FREE)
            return 0

        return await self._timed(work())

    async def _use(self, dev: DevNum, *, mount: bool = False) -> int:
        """Return 1 for a refusal, and otherwise 0."""
        if await (self._gate.mount(dev) if mount else self._gate.try_open(dev)):
            return 1
        self._used.append(dev)
        return 0

    async def _timed(self, work: Awaitable[int]) -> Took:
        began, cpu_s, commands = time.perf_counter(), time.process_time(), self._disks.commands
        refused = await work
        took = Took(time.perf_counter() - began, time.process_time() - cpu_s, self._disks.commands - commands, refused)
        await asyncio.sleep(_AFTER_S)
        return took


@contextlib.asynccontextmanager
async def daemon(place: Path, store: str, latency_ms: int, count: int, *, luns: bool = False) -> AsyncIterator[Daemon]:
    """Run a daemon on "etcd", "sanlock" or "Kubernetes", whose storage is as slow as the LUNs. Raises NoKubernetes."""
    where = place / "node"
    where.mkdir(parents=True)
    with contextlib.ExitStack() as stack:
        disks = _SlowDisks(where / "root", stack.enter_context(slow_disk(place / "array", latency_ms)))
        server = _server(store, where, latency_ms, stack)
        async with first_uses.whole_daemon(server, where, count, 0, luns=luns, disks=disks) as gate:
            yield Daemon(gate, disks, [first_uses.device(number, luns) for number in range(count)])


def _server(store: str, where: Path, latency_ms: int, stack: contextlib.ExitStack) -> joining.Server:
    if store == "sanlock":
        (where / joining.IMAGE).symlink_to(stack.enter_context(slow_disk(where.parent / "leases", latency_ms)).path)
        hosts = SanlockHosts(where.parent)
        stack.callback(hosts.stop)
        return hosts
    if store == "etcd":
        etcd = EtcdServer(where.parent, election_ms=500, sync_ms=latency_ms)
        stack.callback(etcd.stop)
        etcd.start()
        return etcd.url
    plane = ControlPlane(where.parent / "plane")
    plane.etcd.sync_ms = latency_ms
    stack.callback(plane.stop)
    plane.start()
    plane.apply_manifest()
    return plane


class Peer:
    """A real sanlock with a group of free volumes, asked by :mod:`tools.bench.like_lvmlockd`."""

    def __init__(self, script: asyncio.subprocess.Process, disk: SlowDisk) -> None:
        self._script = script
        self.disk = disk

    async def take_and_release(self, count: int) -> tuple[float, float]:
        """Return the seconds for taking so many leases in one command, and those for releasing them."""
        assert self._script.stdin
        self._script.stdin.write(f"take {count}\nrelease {count}\n".encode())
        return float(await self.answer()), float(await self.answer())

    async def answer(self) -> bytes:
        """Wait for the script's next line. Raises OSError."""
        assert self._script.stdout
        if not (line := await self._script.stdout.readline()):
            raise OSError(f"{like_lvmlockd.__name__} has ended")
        return line


@contextlib.asynccontextmanager
async def peer(place: Path, latency_ms: int, count: int) -> AsyncIterator[Peer]:
    """Run a sanlock that has joined a lock space with ``count`` volumes."""
    async with contextlib.AsyncExitStack() as stack:
        disk = stack.enter_context(slow_disk(place / "array", latency_ms))
        hosts = SanlockHosts(place)
        stack.callback(hosts.stop)
        host = hosts.host(1)
        assert host.process
        process.prefer(host.process.pid)  # as etcd is
        script = await asyncio.create_subprocess_exec(
            *(SYSTEM_PYTHON, "-I", like_lvmlockd.__file__, disk.path, str(count)),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env={**os.environ, "SANLOCK_RUN_DIR": str(host.place)},
        )
        assert script.stdin
        stack.push_async_callback(script.wait)
        stack.callback(script.stdin.close)
        made = Peer(script, disk)
        await made.answer()
        yield made
