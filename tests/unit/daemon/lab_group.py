# SPDX-License-Identifier: GPL-2.0-or-later
"""A whole daemon on a made-up machine with a LUN that holds a volume group, a blank LUN, and a local disk.

The clocks stand still until a test moves them. So no round of the daemon comes in between, however slow the machine is.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import errno
import json
import math
import os
import shutil
import struct
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypeVar

import pytest
from lab_daemon import FakeGate, Lab
from lab_disks import LabDisks
from lab_machine import VG, Machine, naa, page83
from lab_marks import PV
from lab_waiting import wait_for

from enforcer.daemon.assembly import Parts, put_together
from enforcer.daemon.disks import hotplug
from enforcer.daemon.loop import Loop
from enforcer.kernel import abi, events
from enforcer.model import clock
from enforcer.model.resource import DevNum
from enforcer.storage import dmtable
from enforcer.storage.disk_access import OpenDisk
from enforcer.storage.lvm import label
from enforcer.storage.superblocks import decode_dev
from enforcer.storage.uevents import Uevent
from enforcer.workflow.disks import path_checks
from tools.scaling import daemon

T = TypeVar("T")
DISK, BLANK, LOCAL = DevNum(8, 0), DevNum(8, 16), DevNum(8, 32)
SAN = daemon.POLICY
FIRST, EXTENT = 2048, 8  # sectors: where the extents begin, and how long each is. A volume has one
STEP_S = 1 / 16  # sums of it are exact, so no timer is left with a rest that is too short to wait for
_HEADER = struct.Struct("=3I3Ii3IQ128s129s7x")  # struct dm_ioctl
_SPEC = struct.Struct("=QQiI16s")  # struct dm_target_spec
_LOADED = 1 << 12  # DM_QUERY_INACTIVE_TABLE_FLAG
_AREA_AT, _ = (label.areas(PV) or [])[0]


def map_of(volume: int) -> DevNum:
    return DevNum(253, volume)


class StillLoop(Loop):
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

    async def settle(self) -> None:
        """Until nothing is left to do but to wait for the clock."""
        quiet = 0
        while quiet < 3:
            if busy := [each for each in self.handed if not each.done()]:
                await asyncio.wait(busy)
            await asyncio.sleep(0)
            quiet = 0 if busy or self._ready else quiet + 1


class Disks(LabDisks):
    """``maps``: name, uuid and the parameters of the one linear target, which are empty before the first table."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.maps: dict[DevNum, tuple[str, str, str]] = {}
        self.were_opened: list[DevNum] = []

    def opened(self, dev: DevNum, flags: int = os.O_RDONLY) -> Any:
        self.were_opened.append(dev)
        return super().opened(dev, flags)

    @contextlib.contextmanager
    def device_mapper(self) -> Iterator[OpenDisk]:
        yield SimpleNamespace(ioctl=self._ioctl)

    def _ioctl(self, request: int, answer: bytearray) -> None:
        flags, _, _, number = _HEADER.unpack_from(answer)[7:11]
        if decode_dev(number) not in self.maps:
            raise OSError(errno.ENXIO, os.strerror(errno.ENXIO))
        name, uuid, params = self.maps[decode_dev(number)]
        live = request == dmtable.DM_TABLE_STATUS and not flags & _LOADED
        said = _table(decode_dev(number), params if live else "", name, uuid)
        answer[: len(said)] = said


def _table(dev: DevNum, params: str, name: str = "", uuid: str = "") -> bytes:
    target = _SPEC.pack(0, EXTENT, 0, 0, b"linear") + params.encode() + b"\0" if params else b""
    size, number = _HEADER.size + len(target), os.makedev(*dev)
    header = _HEADER.pack(4, 0, 0, size, _HEADER.size, bool(params), 0, 0, 0, 0, number, name.encode(), uuid.encode())
    return header + target


class Uevents:
    """In the place of the kernel's socket."""

    def __init__(self) -> None:
        self._waiting: list[Uevent] = []
        self._read, self._write = os.pipe()

    def send(self, action: str, dev: DevNum) -> None:
        self._waiting.append(Uevent(action, "/devices/virtual/block", dev, f"dm-{dev.minor}", "disk", 0))
        os.write(self._write, b".")

    def fileno(self) -> int:
        return self._read

    def drain(self) -> list[Uevent]:
        os.read(self._read, 1 << 16)
        waiting, self._waiting = self._waiting, []
        return waiting

    def take_rescan(self) -> bool:
        return False

    def close(self) -> None:
        os.close(self._read)
        os.close(self._write)


class AskingGate(FakeGate):
    """Holds a caller until the daemon has answered."""

    async def serve(self, answers: Any, handle: Callable[[Any], None], *, lost: Callable[[str], None]) -> None:
        self._requests, self._numbers = answers, count(1)
        await super().serve(answers, handle, lost=lost)

    def answer(self, unique: int, value: bytes) -> None:
        self._answer.set_result(value)

    async def ask(self, op: abi.Op, **fields: object) -> abi.Reply:
        number, tid = next(self._numbers), os.getpid()
        self._answer = asyncio.get_running_loop().create_future()
        self.tables.asks.put(tid, abi.Ask(op=op, intent=number, tid=tid, asked_ns=clock.boot_ns(), **fields))
        self._requests.asked(tid, number)
        return abi.Reply.from_buffer_copy(await self._answer)

    def tell(self, kind: abi.EventKind, dev: DevNum, intent: int = 0) -> None:
        self.tells(events.decode(bytes(abi.Event(kind=kind, dev=dev.to_kernel(), intent=intent))))


class Host:
    """Does what LVM and the kernel do. Volume 3 is ``vg/lv3``, lies in extent 3, and gets the map ``dm-3``."""

    parts: Parts

    def __init__(self, where: Path, volumes: int) -> None:
        self.loop: Any = asyncio.get_running_loop()
        self.machine, self.gate, self.uevents = Machine(where / "root"), AskingGate(), Uevents()
        self.disks, self.root = Disks(where / "root"), where / "root"
        self.policy = where / "policy.d/50-san.toml"
        self.command = os.getpid(), 1  # who activates: its process, and when that began
        self._log, self._seqno, self._sequence = where / "log/audit.jsonl", count(1), count(1000)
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
        volumes = "".join(
            f'lv{volume} {{\nid = "{volume:032}"\nstatus = ["READ", "WRITE", "VISIBLE"]\nsegment1 {{\n'
            f'start_extent = 0\nextent_count = 1\ntype = "striped"\nstripes = ["pv0", {extent}]\n}}\n}}\n'
            for volume, extent in extents.items()
        )
        text = (
            f'vg {{\nid = "{VG}"\nseqno = {next(self._seqno)}\nextent_size = {EXTENT}\nphysical_volumes {{\n'
            f'pv0 {{\nid = "{label.volume_uuid(PV)}"\npe_start = {FIRST}\n}}\n}}\nlogical_volumes {{\n{volumes}}}\n}}\n'
        ).encode()
        header = PV[_AREA_AT + 4 : _AREA_AT + 40] + struct.pack("<QQII", 512, len(text), label.crc(text), 0)
        header = header.ljust(508, b"\0")
        self.disks.write(DISK, 0, PV[:_AREA_AT] + struct.pack("<I", label.crc(header)) + header + text)

    async def load(self, dev: DevNum, name: str, uuid: str, params: str) -> bool:
        """Ask for a map's first table. True if it is permitted."""
        self.disks.maps[dev] = name, uuid, ""
        table, (pid, began) = ctypes.create_string_buffer(_table(dev, params)), self.command
        fields = {"arg": ctypes.addressof(table), "cmd": dmtable.DM_TABLE_LOAD, "syscall_nr": 16}
        reply = await self.gate.ask(abi.Op.FILE_IOCTL, tgid=pid, start_ns=began, **fields)
        if not reply.verdict:
            self.disks.maps[dev] = name, uuid, params
        return not reply.verdict

    async def load_volume(self, volume: int, extent: int | None = None) -> bool:
        first = FIRST + EXTENT * (volume if extent is None else extent)
        return await self.load(map_of(volume), f"vg-lv{volume}", f"LVM-{VG}{volume:032}", f"{DISK} {first}")

    def make(self, dev: DevNum, below: str = "sda") -> None:
        """Put a map into sysfs."""
        name, uuid, _ = self.disks.maps[dev]
        self.machine.dm(dev.minor, name, uuid, below)
        self.machine.write(self.machine.dirs[f"dm-{dev.minor}"] / "size", f"{EXTENT}\n")
        self.machine.write(self.machine.dirs[f"dm-{dev.minor}"] / "diskseq", f"{next(self._sequence)}\n")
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
        name = f"dm-{dev.minor}"
        for link in (f"sys/dev/block/{dev}", f"sys/block/{name}", f"sys/block/sda/holders/{name}"):
            (self.root / link).unlink()
        shutil.rmtree(self.machine.dirs.pop(name))
        del self.disks.maps[dev]
        self.uevents.send("remove", dev)

    async def mount(self, dev: DevNum) -> bool:
        """True if it is permitted."""
        fstype = (ctypes.c_ubyte * abi.FSTYPE_BYTES)(*b"ext4")
        fields = {"fstype": fstype, "flags": abi.AskFlag.REQUIRES_DEV, "syscall_nr": 165}
        reply = await self.gate.ask(abi.Op.SB_MOUNT, tgid=os.getpid(), dev=dev.to_kernel(), **fields)
        if not reply.verdict:
            self.gate.tables.ledger.put(dev.to_kernel(), abi.Ledger(uses=1))
            self.gate.tell(abi.EventKind.MOUNT_DONE, dev, reply.intent)
        await self.loop.settle()
        return not reply.verdict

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
            records = map(json.loads, self._log.read_text().split("\n")[:-1])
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
        patch.setattr(path_checks, "time", SimpleNamespace(monotonic=lambda: began_s + host.loop.now_s))
        patch.setattr(hotplug, "UeventSocket", lambda: host.uevents)
        async with contextlib.AsyncExitStack() as stack:
            host.parts = await put_together(
                replace(lab.how(), disks=host.disks), host.gate.in_force(), lab.tasks, stack
            )
            await host.loop.settle()
            try:
                return await scenario(host)
            finally:
                ahead_s = host.loop.now_s - time.monotonic()
                host.loop.time = lambda: time.monotonic() + ahead_s  # the daemon's end may wait for a timer

    with pytest.MonkeyPatch.context() as patch, asyncio.Runner(loop_factory=StillLoop) as runner:
        return runner.run(run(patch))
