# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs inside a node of the lab: the real daemon on the rig's gate, the real command, or one question to that gate.

``daemon DEVICE...``         each loop device appears as a LUN on Fibre Channel
``command WORD...``          as ``enforcer WORD...``
``agent DEVICE [kind=KIND]`` asks as the kernel would for this process; exit code 0 if it may, or if no daemon runs
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import struct
import sys
from functools import partial
from pathlib import Path

MACHINE = Path("/run/machine")  # each node has its own /run
SETTINGS = "/run/enforcer.toml"
GATE = "/run/gate.sock"
COUNT_S = 0.3
UMOUNT_S = 0.03


def lun_name(index: int) -> str:
    """Name the LUN that the daemon's device of this index appears as."""
    return f"wwn-0x6{'bcdef'[index] * 31}"


def number(device: str):
    from enforcer.model.disks.resource import DevNum

    found = Path(device).stat().st_rdev
    return DevNum(os.major(found), os.minor(found))


class Kernel:
    """Counts the mounts of all mount namespaces of the node, and passes questions on."""

    def __init__(self, devices: list[str]) -> None:
        from tools.rig import many_luns
        from tools.rig.deadlines import Deadlines
        from tools.rig.gate import FakeGate

        self.gate, self._machine = FakeGate(), many_luns.make(MACHINE, 0, 0)
        self.gate.tables.deadline = Deadlines(Path("/run/enforcer"))
        self._devices, self._mounted = [*map(number, devices)], set()
        for index, dev in enumerate(self._devices):
            self._machine.lun(f"sd{'bcdef'[index]}", dev, lun_name(index), wire="rport-3:0-1")

    def count(self) -> None:
        from enforcer.kernel import abi
        from tools.rig.machine import Mount

        seen = set()
        for table in Path("/proc").glob("[0-9]*/mountinfo"):
            with contextlib.suppress(OSError):
                seen.update(line.split()[2] for line in table.read_text().splitlines())
        before, self._mounted = self._mounted, {dev for dev in self._devices if str(dev) in seen}
        if before != self._mounted:
            self._machine.show_mounts(Mount(100 + x.minor, x, f"/srv/{x.minor}", "/dev/lun") for x in self._mounted)
        for dev in before ^ self._mounted:
            self.gate.tables.ledger.put(dev.to_kernel(), abi.LedgerEntry(uses=int(dev in self._mounted)))
            if dev in before:
                self.gate.tell(abi.EventKind.USE_END, dev)

    async def tell_umounts(self) -> None:
        """Tell of each mount that leaves the node's own namespace. Its filesystem may stay."""
        from enforcer.kernel import abi

        before = set()
        while True:
            now = {line.split()[2] for line in Path("/proc/self/mountinfo").read_text().splitlines()}
            for dev in (dev for dev in self._devices if str(dev) in before - now):
                self.count()
                self.gate.tell(abi.EventKind.UMOUNT, dev)
            before = now
            await asyncio.sleep(UMOUNT_S)

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from enforcer.kernel import abi
        from enforcer.util.clock import boot_ns
        from tools.rig.gate import c_text

        pid = struct.unpack(
            "3i", writer.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        )[0]
        device, *kind = (await reader.readline()).decode().split()
        dev = number(device).to_kernel()
        guard = self.gate.tables.guard.get(dev)
        how = {"op": abi.Op.SB_MOUNT, "fstype": c_text("ext4", abi.FSTYPE_BYTES), "flags": abi.AskFlag.REQUIRES_DEV}
        if kind == ["kind=write-open"]:
            is_leased = guard is not None and guard.state == abi.GuardState.LIVE
            how = {"op": abi.Op.FILE_OPEN, "flags": abi.AskFlag.LEASED * is_leased}
        loop = asyncio.get_running_loop()
        reply = loop.create_future()
        ask = abi.Ask(intent=next(self.gate.numbers), tid=pid, tgid=pid, asked_ns=boot_ns(), dev=dev, **how)
        self.gate.submit(ask, lambda said: loop.call_soon_threadsafe(reply.set_result, bytes(said)))
        writer.write(b"%d" % abi.Reply.from_buffer_copy(await reply).verdict)
        writer.close()


def no_cut(_lun: str, device) -> None:
    raise OSError(f"{device.name} is really a loop device")


async def daemon(devices: list[str]) -> None:
    import logging
    import signal

    from enforcer import settings
    from enforcer.daemon.assembly import assemble
    from enforcer.daemon.base.tasks import DaemonTasks
    from enforcer.daemon.devices.shutdowns import shut_down_mounts
    from enforcer.daemon.wiring.core import StartOptions
    from tools.rig.disks import Disks
    from tools.rig.uevents import Uevents

    logging.basicConfig(level=logging.INFO, filename="/run/daemon.log")
    settings.DEFAULT_PATH = SETTINGS
    kernel, ended = Kernel(devices), asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, ended.set)
    kernel.count()
    start = StartOptions(
        settings.load(),
        pinned=False,
        root=MACHINE,
        disks=Disks(MACHINE),
        uevents=Uevents(),
        shut_down=partial(shut_down_mounts, Path("/")),
        cut=no_cut,
    )
    async with contextlib.AsyncExitStack() as stack:
        await assemble(start, kernel.gate.in_force(), DaemonTasks(), stack)
        stack.callback((await asyncio.start_unix_server(kernel.answer, GATE)).close)
        stack.callback(asyncio.create_task(kernel.tell_umounts()).cancel)
        Path("/run/daemon.pid").write_text(str(os.getpid()))
        while not ended.is_set():
            await asyncio.sleep(COUNT_S)
            kernel.count()


def command(words: list[str]) -> int:
    from enforcer import settings
    from enforcer.cli.main import main
    from enforcer.cli.planning import this_node
    from enforcer.frontend import paths
    from enforcer.storage import disk_access
    from tools.rig.disks import Disks

    settings.DEFAULT_PATH = paths.SETTINGS_FILE = SETTINGS
    this_node.scan.__defaults__ = (MACHINE, *this_node.scan.__defaults__[1:])
    disk_access.DiskAccess = lambda *_, **__: Disks(MACHINE)
    return main(words)


def agent(words: list[str]) -> int:
    with socket.socket(socket.AF_UNIX) as gate:
        try:
            gate.connect(GATE)
        except (FileNotFoundError, ConnectionRefusedError):
            return 0
        gate.sendall(f"{' '.join(words)}\n".encode())
        return int(gate.recv(16) != b"0")


if __name__ == "__main__":
    roles = {"daemon": lambda words: asyncio.run(daemon(words)), "command": command, "agent": agent}
    sys.exit(roles[sys.argv[1]](sys.argv[2:]))
