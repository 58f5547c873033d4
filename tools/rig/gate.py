# SPDX-License-Identifier: GPL-2.0-or-later
"""A gate without a kernel, for whoever wants the daemon and no virtual machine."""

from __future__ import annotations

import asyncio
import ctypes
import itertools
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, cast

from enforcer.daemon.judging.gate import Gate, UpcallHandler
from enforcer.kernel import abi, events
from enforcer.model.disks.resource import DevNum
from enforcer.policy.rules import Policy
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError
from tools.rig import HANG_S
from tools.rig.tables import DictTable, DictTables

_MOUNT = 165  # the system call


def c_text(text: str, size: int) -> ctypes.Array[ctypes.c_ubyte]:
    """A string for a field of ``abi``."""
    return (ctypes.c_ubyte * size)(*text.encode())


class FakeGate:
    """The daemon takes it for its ``Gate``. ``fails``: the step that the kernel refuses: load, serve or enforce."""

    requests: UpcallHandler  # these three are the daemon's, once it serves
    tells: Callable[[events.KernelEvent], None]
    lost: Callable[[str], None]

    def __init__(self, fails: str = "") -> None:
        self.fails = fails
        self.tables = DictTables()
        self.adopted = False
        self.enforces = False
        self.ended = False
        self.waiting: dict[int, Callable[[bytes], object]] = {}  # the callers, by the numbers of their reads
        self.numbers = itertools.count(1)

    # -- the daemon's side -------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def in_force(self) -> AsyncIterator[Gate]:
        """For ``assembly.assemble``."""
        self._try("load")
        try:
            yield cast(Gate, self)
        finally:
            self.ended = True

    async def serve(
        self, answers: UpcallHandler, handle: Callable[[events.KernelEvent], None], *, lost: Callable[[str], None]
    ) -> None:
        self.requests = answers
        self.tells = handle
        self.lost = lost
        self._try("serve")

    def answer(self, unique: int, value: bytes) -> None:
        if deliver := self.waiting.pop(unique, None):
            deliver(value)

    async def enforce(self, _policy: Policy) -> None:
        self._try("enforce")
        self.enforces = True

    async def watch(self) -> None:
        await asyncio.Event().wait()

    def status(self) -> dict[str, object]:
        return {"enforcing": True, "kernel": {"programs": 12}}

    def _try(self, step: str) -> None:
        if self.fails == step:
            raise EnforcerError(f"cannot {step}")

    # -- the kernel's side -------------------------------------------------------------------------------------------

    def submit(self, ask: abi.Ask, deliver: Callable[[bytes], object]) -> int:
        """Hand a question to the daemon, whose answer goes to ``deliver``. Returns the number of the read."""
        unique = next(self.numbers)
        self.waiting[unique] = deliver
        self.tables.asks.put(ask.tid, ask)
        self.to_daemon(self.requests.on_ask, ask.tid, unique)
        return unique

    def tell(self, kind: abi.EventKind, dev: DevNum, **fields: object) -> None:
        """Make an event with these fields of ``abi.Event``, and send it."""
        event = events.decode(bytes(abi.RawEvent(kind=kind, dev=dev.to_kernel(), **fields)))
        assert event is not None
        self.send(event)

    def send(self, event: events.KernelEvent) -> None:
        self.to_daemon(self.tells, event)

    def to_daemon(self, call: Callable[..., None], *arguments: object) -> None:
        """Call the daemon at once. A gate whose callers are not on the daemon's loop overrides this."""
        call(*arguments)


class _WatchedTable(DictTable):
    def __init__(self) -> None:
        super().__init__()
        self.written = asyncio.Event()

    def put(self, key: int, value: Any) -> None:
        super().put(key, value)
        self.written.set()


class AskingGate(FakeGate):
    """Asks for callers that are tasks on the daemon's loop, and counts the uses that it permits."""

    def __init__(self) -> None:
        super().__init__()
        self._guard = _WatchedTable()
        self.tables.guard = cast(Any, self._guard)

    async def ask(self, op: abi.Op, *, tgid: int = 0, **fields: object) -> abi.Reply:
        """Ask with these fields of ``abi.Ask``, as the first thread of this process."""
        pid = os.getpid()
        answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        ask = abi.Ask(op=op, intent=next(self.numbers), tid=pid, tgid=tgid or pid, asked_ns=boot_ns(), **fields)
        self.submit(ask, answer.set_result)
        return abi.Reply.from_buffer_copy(await answer)

    async def open(self, dev: DevNum) -> None:
        """Open a device for writing. The daemon must permit it."""
        error = await self.try_open(dev)
        assert not error, f"{dev} was refused"

    async def try_open(self, dev: DevNum) -> int:
        """Open a device for writing. Returns the errno, or 0."""
        self.tables.ledger.put(dev.to_kernel(), abi.LedgerEntry(uses=1, unpermitted=1))
        reply = await self.ask(abi.Op.FILE_OPEN, dev=dev.to_kernel())
        self.tables.ledger.put(dev.to_kernel(), abi.LedgerEntry(uses=0 if reply.verdict else 1))
        return -int(reply.verdict)

    async def mount(self, dev: DevNum, tgid: int = 0) -> int:
        """Mount an ext4. Returns the errno, or 0."""
        fstype = c_text("ext4", abi.FSTYPE_BYTES)
        flags = abi.AskFlag.REQUIRES_DEV
        number = dev.to_kernel()
        reply = await self.ask(abi.Op.SB_MOUNT, tgid=tgid, dev=number, fstype=fstype, flags=flags, syscall_nr=_MOUNT)
        if not reply.verdict:
            self.tables.ledger.put(dev.to_kernel(), abi.LedgerEntry(uses=1))
            self.tell(abi.EventKind.MOUNT_DONE, dev, intent=reply.intent)
        return -int(reply.verdict)

    def end_use(self, dev: DevNum) -> None:
        """End the only use of a device."""
        self.tables.ledger.put(dev.to_kernel(), abi.LedgerEntry())
        self.tell(abi.EventKind.USE_END, dev)

    async def close(self, dev: DevNum) -> None:
        """End a use, and wait until its lease has gone."""
        self.end_use(dev)
        await self.until(dev, abi.GuardState.FREE)

    async def until(self, dev: DevNum, state: abi.GuardState) -> None:
        """Wait until the guard has this state for a device."""
        async with asyncio.timeout(HANG_S):
            while (entry := self._guard.get(dev.to_kernel())) is None or entry.state != state:
                self._guard.written.clear()
                await self._guard.written.wait()
