# SPDX-License-Identifier: GPL-2.0-or-later
"""One boot of a ``node.Node``: the real daemon and keeper, on a made-up gate and made-up disks.

Its arguments are the node's directory and its system UUID. Each connection to ``run/lab.sock`` brings one JSON list,
the name of a verb and its arguments, and gets the result.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import io
import json
import logging
import sys
import time
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, cast
from unittest import mock

from enforcer import settings
from enforcer.cli import main as cli
from enforcer.daemon.service import Service
from enforcer.daemon.wiring.core import StartOptions
from enforcer.keeper.duties import Keeper
from enforcer.kernel import abi
from enforcer.model.disks.resource import DevNum
from tools.lab import pace
from tools.rig import many_luns
from tools.rig.deadlines import Deadlines
from tools.rig.disks import Disks
from tools.rig.gate import AskingGate
from tools.rig.machine import Mount
from tools.rig.uevents import Uevents

log = logging.getLogger("lab")
RECORD_S = 10.0  # for the audit log to get a refusal
BOOT_NS = 10_000_000_000  # from the kernel's start to that of the keeper


class _Running(NamedTuple):
    task: asyncio.Task[None]
    stop: Callable[[], None]


class Verbs:
    """The methods of ``node.Node`` describe these."""

    def __init__(self, place: Path, system_uuid: str) -> None:
        self._place = place
        self._machine = many_luns.make(place / "root", 0, 0)
        self._machine.write("sys/class/dmi/id/product_uuid", system_uuid)
        self._machine.show_writes({})
        self._gate = AskingGate()
        self._gate.tables.deadline = cast(Any, Deadlines(place / "run"))
        self._uevents: Uevents | None = None
        self._mounted: set[int] = set()
        self._running: dict[str, _Running] = {}
        self._turn = asyncio.Lock()  # the gate asks as one thread, and a command takes this process's output

    async def start(self, program: str) -> None:
        if program in self._running and not self._running[program].task.done():
            return
        chosen = settings.load(self._place / "enforcer.toml")
        root = self._machine.root
        if program == "keeper":
            keeper = Keeper(chosen, root=root, watches=False)
            self._run(program, self._keep(keeper), keeper.stop)
            return
        ready = asyncio.get_running_loop().create_future()
        self._uevents = Uevents()
        start = StartOptions(chosen, root=root, disks=Disks(root), uevents=self._uevents)
        service = Service(start, self._gate.in_force(), lambda: ready.set_result(None))
        async with self._turn:  # until it serves, the gate would ask the daemon that has ended
            task = self._run(program, service.run(), service.stop)
            await asyncio.wait([task, ready], return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            task.result()
        self._gate.adopted = True

    def _run(self, program: str, work: Coroutine[Any, Any, None], stop: Callable[[], None]) -> asyncio.Task[None]:
        async def logged() -> None:
            log.info("the %s starts", program)
            try:
                await work
                log.info("the %s has stopped", program)
            except Exception:
                log.exception("the %s has ended", program)
                raise

        self._running[program] = _Running(asyncio.create_task(logged()), stop)
        return self._running[program].task

    async def _keep(self, keeper: Keeper) -> None:
        with (self._place / "run/keeper.lock").open("a") as lock:
            await asyncio.to_thread(fcntl.flock, lock, fcntl.LOCK_EX)
            await keeper.run()

    async def stop(self, program: str) -> None:
        async with self._turn:
            self._running[program].stop()
            await asyncio.wait([self._running[program].task])

    async def ended(self, program: str) -> str:
        task = self._running[program].task
        return "" if not task.done() else repr(task.exception()) if task.exception() else "stopped"

    async def enforcer(self, *words: str) -> tuple[int, str]:
        arguments = ["--socket", str(self._place / "run/control.sock"), *words]
        async with self._turn:
            with contextlib.redirect_stdout(io.StringIO()) as said, contextlib.redirect_stderr(said):
                return int(await asyncio.to_thread(cli.main, arguments)), said.getvalue()

    async def attach(self, disk: int, wire: str) -> None:
        if f"sd{disk}" not in self._machine.dirs:
            self._machine.lun(f"sd{disk}", _dev(disk), many_luns.name(disk), wire=wire, size=many_luns.SECTORS)
            await self._announce("add", disk)

    async def detach(self, disk: int) -> None:
        if f"sd{disk}" in self._machine.dirs:
            self._machine.remove(f"sd{disk}")
            await self._announce("remove", disk)

    async def _announce(self, action: str, disk: int) -> None:
        if self._uevents is not None and not await self.ended("daemon"):
            self._uevents.send(action, _dev(disk), f"sd{disk}")

    async def mount(self, disk: int) -> str:
        audit = self._place / "log/audit.jsonl"
        async with self._turn:
            if await self.ended("daemon"):
                return "the daemon is not running"
            offset = audit.stat().st_size if audit.exists() else 0
            if not await self._gate.mount(_dev(disk)):
                self._mounted.add(disk)
                self._show_mounts()
                return ""
            recorded = partial(_refusal, audit, offset)
            return await asyncio.to_thread(pace.until, RECORD_S, recorded, "no refusal is recorded", every_s=0.05)

    async def umount(self, disk: int) -> None:
        self._mounted.discard(disk)
        self._show_mounts()
        self._gate.tables.ledger.put(_dev(disk).to_kernel(), abi.LedgerEntry())
        if not await self.ended("daemon"):
            self._gate.tell(abi.EventKind.USE_END, _dev(disk))

    def _show_mounts(self) -> None:
        self._machine.show_mounts(Mount(100 + x, _dev(x), f"/srv/{x}", f"/dev/sd{x}") for x in self._mounted)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one question. A failure closes the connection, and asyncio logs it."""
        with contextlib.closing(writer):
            verb, *arguments = json.loads(await reader.readline())
            writer.write(json.dumps(await getattr(self, verb)(*arguments)).encode() + b"\n")


def _dev(disk: int) -> DevNum:
    return DevNum(many_luns.MAJOR, disk)


def _refusal(audit: Path, offset: int) -> str:
    """The words of the first refusal that the log has whole behind ``offset``."""
    with audit.open("rb") as file:
        file.seek(offset)
        lines = file.read().split(b"\n")[:-1]
    records = (json.loads(line) for line in lines if line.startswith(b"{"))
    return next((f"{x['reason']} [{x['remedy']}]" for x in records if x.get("effect") == "refuse"), "")


def _clock_of_this_boot() -> Callable[[int], int]:
    """A ``clock_gettime_ns`` whose boot clock has just begun. The keeper is more patient soon after a boot."""
    real = time.clock_gettime_ns
    booted_ns = real(time.CLOCK_BOOTTIME) - BOOT_NS
    return lambda clock: real(clock) - booted_ns * (clock == time.CLOCK_BOOTTIME)


async def _main(place: Path, system_uuid: str) -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    log.info("boot %s", (place / "boot-id").read_text())
    (place / "run").mkdir()
    with (
        mock.patch("time.clock_gettime_ns", _clock_of_this_boot()),
        mock.patch("enforcer.node.identity._BOOT_ID", place / "boot-id"),
        mock.patch("enforcer.daemon.control.server._uid", lambda _: 0),  # whoever runs the lab is this machine's root
    ):
        server = await asyncio.start_unix_server(Verbs(place, system_uuid).serve, place / "run/lab.new")
        (place / "run/lab.new").rename(place / "run/lab.sock")  # only now does it listen
        await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(_main(Path(sys.argv[1]), sys.argv[2]))
