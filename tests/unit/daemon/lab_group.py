# SPDX-License-Identifier: GPL-2.0-or-later
"""A whole daemon on a made-up machine with a LUN that holds a volume group, a blank LUN, and a local disk.

The clocks stand still until a test moves them. So no round of the daemon comes in between, however slow the machine is.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import json
import math
import os
import shutil
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypeVar

import pytest
from lab_daemon import Lab
from lab_waiting import wait_for

from enforcer.daemon.assembly import DaemonParts, assemble
from enforcer.daemon.base.loop import DaemonLoop
from enforcer.daemon.checks import paths
from enforcer.kernel import abi
from enforcer.model.disks.resource import DevNum
from enforcer.storage import dmtable
from enforcer.util import clock
from tools.rig.disks import LabDisks
from tools.rig.gate import AskingGate
from tools.rig.group import map_of
from tools.rig.labels import EXTENT, FIRST, lvm_head, volume_names
from tools.rig.machine import Machine, naa, page83
from tools.rig.mapper import Linear, table_load
from tools.rig.uevents import Uevents
from tools.scaling import daemon

T = TypeVar("T")
DISK, BLANK, LOCAL = DevNum(8, 0), DevNum(8, 16), DevNum(8, 32)
SAN = daemon.POLICY
STEP_S = 1 / 16  # sums of it are exact, so no timer is left with a rest that is too short to wait for


class StillLoop(DaemonLoop):
    """Its clock is ``now_s``. ``handed``: all that went to a thread."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0
        self.handed: list[asyncio.Future[Any]] = []

    def time(self) -> float:
        return self.now_s

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: object) -> asyncio.Future[T]:
        self.handed.append(super().run_in_executor(executor, func, *args))
        return self.handed[-1]

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:  # noqa: ASYNC109, an override
        """The daemon's loop polls for the work of a cancelled task, and on this clock it would never look again."""
        while self._unfinished:  # noqa: ASYNC110, once at the end
            await asyncio.sleep(0)
        await super().shutdown_default_executor(timeout)

    async def settle(self) -> None:
        """Until nothing is left to do but to wait for the clock."""
        quiet = 0
        while quiet < 3:
            if busy := [each for each in self.handed if not each.done()]:
                await asyncio.wait(busy)
            await asyncio.sleep(0)
            quiet = 0 if busy or self._ready else quiet + 1


class Host:
    """Does what LVM and the kernel do. Volume 3 is ``vg/lv3``, lies in extent 3, and gets the map ``dm-3``."""

    parts: DaemonParts

    def __init__(self, where: Path, volumes: int) -> None:
        self.loop: Any = asyncio.get_running_loop()
        self.machine, self.gate, self.uevents = Machine(where / "root"), AskingGate(), Uevents()
        self.disks, self.root = LabDisks(where / "root"), where / "root"
        self.policy = where / "policy.d/50-san.toml"
        self.command = os.getpid(), 1  # who activates: its process, and when that began
        self._log = where / "log/audit.jsonl"
        self._seqno = count(1)
        for name, dev in (("sda", DISK), ("sdb", BLANK), ("sdc", LOCAL)):
            wwn = None if dev == LOCAL else page83(naa("6" + name[-1] * 31))
            wire = "host0" if dev == LOCAL else "rport-3:0-1"
            directory = self.machine.scsi(name, str(dev), wire=wire, vpd83=wwn, serial=f"SERIAL-{name}")
            self.machine.write(directory / "size", "32768\n")
            self.machine.write(directory / "device/state", "running\n")
            self.disks.write(dev, 0, b"")
        self.write_group({volume: volume for volume in range(volumes)})

    def write_group(self, extents: dict[int, int]) -> None:
        """As another node does it: nothing tells this one. ``extents``: where each volume lies."""
        self.disks.write(DISK, 0, lvm_head(extents, seqno=next(self._seqno)))

    async def load(self, dev: DevNum, name: str, uuid: str, params: str) -> bool:
        """Ask for a map's first table. True if it is permitted."""
        below, start = params.split()
        linear = Linear(int(start), EXTENT, DevNum.parse(below))
        self.disks.mapper.remove(dev)
        self.disks.mapper.names[dev] = name, uuid
        table, (pid, began) = ctypes.create_string_buffer(table_load(dev, linear)), self.command
        fields = {"arg": ctypes.addressof(table), "cmd": dmtable.DM_TABLE_LOAD, "syscall_nr": 16}
        reply = await self.gate.ask(abi.Op.FILE_IOCTL, tgid=pid, start_ns=began, **fields)
        if not reply.verdict:
            self.disks.mapper.linear[dev] = linear
        return not reply.verdict

    async def load_volume(self, volume: int, extent: int | None = None) -> bool:
        first = FIRST + EXTENT * (volume if extent is None else extent)
        return await self.load(map_of(volume), *volume_names(volume), f"{DISK} {first}")

    def make(self, dev: DevNum, below: str = "sda") -> None:
        """Put a map into sysfs."""
        self.machine.dm(dev.minor, *self.disks.mapper.names[dev], below, size=EXTENT)
        self.disks.write(dev, 0, b"")

    async def announce(self, dev: DevNum) -> None:
        self.gate.tell(abi.EventKind.DEVICE_ADDED, dev)
        self.uevents.send("add", dev)
        self.uevents.send("change", dev)
        await self.loop.settle()

    async def activate(self, *volumes: int) -> None:
        for volume in volumes:
            assert await self.load_volume(volume)
            self.make(map_of(volume))
            await self.announce(map_of(volume))

    def remove(self, dev: DevNum) -> None:
        self.machine.remove(f"dm-{dev.minor}")
        self.disks.mapper.remove(dev)
        self.uevents.send("remove", dev)

    async def mount(self, dev: DevNum) -> bool:
        """True if it is permitted."""
        error = await self.gate.mount(dev)
        await self.loop.settle()
        return not error

    async def pass_s(self, seconds: float) -> None:
        """In small steps, because one timer may set the next."""
        for _ in range(math.ceil(seconds / STEP_S)):
            self.loop.now_s += STEP_S
            await self.loop.settle()

    @contextlib.contextmanager
    def another_command(self) -> Iterator[None]:
        """Within, a process of its own activates. It has ended afterwards."""
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
            before, self.command = self.command, (process.pid, process.pid)
            yield
            self.command = before

    def state(self, dev: DevNum) -> abi.GuardState | None:
        """What the guard knows of a device; None without an entry."""
        entry = self.gate.tables.guard.get(dev.to_kernel())
        return None if entry is None else abi.GuardState(entry.state)

    def refusal(self) -> str:
        """Why the first caller that was refused was refused, as the audit log has it."""

        def reasons() -> list[str]:
            records = map(json.loads, self._log.read_text().split("\n")[:-1] if self._log.exists() else ())
            return [record["reason"] for record in records if record.get("effect") == "refuse"]

        wait_for(reasons)
        return reasons()[0]


def on_a_host(where: Path, scenario: Callable[[Host], Awaitable[T]], *, policy: str = SAN, volumes: int = 5) -> T:
    """What comes of a scenario. The daemon is ready when it begins, and no volume is active."""

    async def run(patch: pytest.MonkeyPatch) -> T:
        where.mkdir(exist_ok=True)
        lab = Lab(where)
        shutil.rmtree(where / "root")
        host, began_ns = Host(where, volumes), clock.boot_ns()
        host.policy.write_text(policy)
        (where / "policy.d/90-default.toml").unlink()
        still = {"clock_gettime_ns": lambda _: began_ns + round(host.loop.now_s * 1e9)}
        patch.setattr(clock, "time", SimpleNamespace(**vars(time) | still))
        began_s = time.monotonic()
        patch.setattr(paths, "time", SimpleNamespace(monotonic=lambda: began_s + host.loop.now_s))
        async with contextlib.AsyncExitStack() as stack:
            host.parts = await assemble(
                replace(lab.how(), disks=host.disks, uevents=host.uevents), host.gate.in_force(), lab.tasks, stack
            )
            await host.loop.settle()
            try:
                return await scenario(host)
            finally:
                ahead_s = host.loop.now_s - time.monotonic()
                host.loop.time = lambda: time.monotonic() + ahead_s  # the daemon's end may wait for a timer

    with pytest.MonkeyPatch.context() as patch, asyncio.Runner(loop_factory=StillLoop) as runner:
        return runner.run(run(patch))
