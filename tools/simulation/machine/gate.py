# SPDX-License-Identifier: GPL-2.0-or-later
"""The kernel programs of one boot: upcall, guard and ledger, written out by hand after ``bpf/``.

The guard's decision is that of ``enforcer/kernel/decide.py``, which a test holds against the C code. Another
does that for the functions of ``verdict.h``.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Any, cast

from enforcer.daemon.judging.gate import Gate as RealGate
from enforcer.kernel import abi, decide
from enforcer.kernel.abi import EventFlag, EventKind, GuardFlag, GuardState, Op, UseFlag
from enforcer.kernel.events import KernelEvent
from enforcer.model.disks.resource import DevNum
from enforcer.policy.rules import Implicit, Policy
from enforcer.util.clock import boot_ns
from tools.rig.gate import FakeGate, c_text
from tools.rig.tables import DictTable
from tools.simulation.conditions import Conditions
from tools.simulation.machine.block import Device, File
from tools.simulation.machine.tasks import Task
from tools.simulation.scheduler import sleep, world

_DEADLINE_S = 20  # of the default policy


class Refused(OSError):
    """An error that the caller would not have got without the product."""

    def __init__(self, number: int) -> None:
        super().__init__(number, errno.errorcode[number])


@dataclass
class Frame:
    """The gate's notes about one system call. ``fstype``: of a mount. ``reply``: the one that the guard knows of."""

    task: Task
    syscall_nr: int
    fstype: str = ""
    reply: abi.Reply | None = None
    will_ask: bool = False  # no gate has judged the mount yet
    early: list[Device] = field(default_factory=list)  # claimed before the ask, and without a lease

    def fields(self) -> dict[str, Any]:
        """List the fields that an ask and a refusal have in common."""
        return {"syscall_nr": self.syscall_nr, "fstype": c_text(self.fstype, abi.FSTYPE_BYTES)}


class _GuardTable(DictTable):
    def __init__(self, written: Callable[[DevNum], None]) -> None:
        super().__init__()
        self._written = written

    def put(self, key: int, value: Any) -> None:
        super().put(key, value)
        self._written(DevNum.from_kernel(key))


class Gate(FakeGate):
    """Its tables outlive the daemon, as pinned ones do. ``files``: all that are open, counted or not."""

    def __init__(self, files: list[File], conditions: Conditions, pin: Callable[[], None]) -> None:
        super().__init__()
        self.on_entry: Callable[[DevNum], None] = lambda _: None  # hears of each write to the guard table
        self.tables.guard = cast(Any, _GuardTable(lambda dev: self.on_entry(dev)))
        self.attached = False
        self.events: list[KernelEvent] = []  # of the whole boot
        self._files = files
        self._conditions = conditions
        self._pin = pin
        self._delivered = 0
        self._daemon: asyncio.AbstractEventLoop | None = None

    # -- the daemon's side -------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def in_force(self) -> AsyncIterator[RealGate]:
        self.adopted = self.attached
        self.attached = True
        self._pin()
        self._conditions.cue("attach")
        try:
            yield cast(RealGate, self)
        finally:
            self.hang_up()

    async def serve(self, answers: Any, handle: Any, *, lost: Any) -> None:
        await super().serve(answers, handle, lost=lost)
        self._daemon = asyncio.get_running_loop()
        self._deliver()

    async def enforce(self, policy: Policy) -> None:
        self.tables.configure(enforce=1, unknown_allow=policy.defaults.unknown is Implicit.PERMIT)
        self.enforces = True
        self._conditions.cue("start")

    def hang_up(self) -> None:
        """End the upcall's connection. The callers that wait get no answer."""
        self._daemon = None
        for unique in list(self.waiting):
            self.answer(unique, b"")

    def to_daemon(self, call: Callable[..., object], *arguments: object) -> None:
        if (daemon := self._daemon) is not None:
            daemon.call_soon_threadsafe(lambda: self._daemon is daemon and call(*arguments))

    def send(self, event: KernelEvent) -> None:
        self.events.append(event)
        self.to_daemon(self._deliver)

    def _deliver(self) -> None:
        while self._delivered < len(self.events):
            self._delivered += 1
            self.tells(self.events[self._delivered - 1])

    # -- ask.h -------------------------------------------------------------------------------------------------------

    def report(self, kind: EventKind, dev: DevNum, task: Task | None = None, **fields: object) -> None:
        if self.attached:
            self.tell(kind, dev, at_ns=boot_ns(), **(_of_task(task) if task else {}), **fields)

    def ask(self, frame: Frame, op: Op, silence: int = 0, **fields: object) -> abi.Reply:
        """Wait for the daemon. Without an answer, the reply has no nonce, and ``silence`` as its errno."""
        task = frame.task
        number = next(world.numbers)
        ask = abi.Ask(
            op=op, nonce=number, intent=number, asked_ns=boot_ns(), **_of_task(task), **frame.fields(), **fields
        )
        value = self._wait(task, ask) if self._daemon else b""
        if value is None and task.signal == "restart" and op is not Op.SB_ALLOC:
            task.signal = ""
            sleep(task.signal_s)
            return self.ask(frame, op, silence, **fields)
        if value is None:
            return abi.Reply(nonce=number, intent=number, verdict=-errno.EINTR)
        if value and (reply := abi.Reply.from_buffer_copy(value)).nonce == number:
            return reply
        dev = DevNum.from_kernel(ask.dev)
        self.report(EventKind.NO_ANSWER, dev, task, intent=number, mode=op, error=-silence, **frame.fields())
        return abi.Reply(intent=number, verdict=-silence)

    def _wait(self, task: Task, ask: abi.Ask) -> bytes | None:
        """None if a signal has ended the wait."""
        thread = world.thread
        answers = list[bytes | None]()

        def deliver(value: bytes | None) -> None:
            answers.append(value)
            thread.wake()

        def interrupt() -> None:
            if self.waiting.pop(unique, None):
                deliver(None)
                self.requests.on_interrupt(unique)

        unique = self.submit(ask, deliver)
        if task.signal:
            world.after(task.signal_s, self.to_daemon, interrupt)
        sleep(_DEADLINE_S + 1)
        while not answers:
            if not self._conditions.had(("stop-daemon", "starve"), 2):
                world.wrong("late-answer", f"{task.comm} {task.pid} has no answer at its deadline")
            sleep(1)
        self.tables.asks.delete(task.pid)
        sleep(self._conditions.delay_s("slow-callers"))
        return answers[0]

    # -- verdict.h, guard.h ------------------------------------------------------------------------------------------

    def entry(self, device: Device) -> abi.GuardTableEntry:
        return self.tables.guard.get(device.dev.to_kernel()) or abi.GuardTableEntry()

    def deadline_ns(self) -> int:
        return int((self.tables.deadline.get(0) or abi.DeadlineEntry()).deadline_ns)

    def _facts(self, device: Device) -> tuple[GuardState, GuardFlag, int, int]:
        entry = self.entry(device)
        older = entry.flags & GuardFlag.WRITTEN
        uses = (self.tables.uses.get(file.key) for file in self._files if file.device is device and not file.dirty)
        written = any(older or (use and use.flags & UseFlag.WRITER) for use in uses)
        flags = GuardFlag(entry.flags - older | GuardFlag.WRITTEN * written)
        return GuardState(entry.state), flags, boot_ns(), self.deadline_ns()

    def live(self, device: Device) -> bool:
        return decide.is_lease_live(*self._facts(device))

    def _allows_unknown(self) -> bool:
        return bool((self.tables.config.get(0) or abi.GateConfig()).unknown_allow)

    def needs_no_lease(self, device: Device) -> bool:
        entry = self.tables.guard.get(device.dev.to_kernel())
        if entry is None:
            return self._allows_unknown()
        return entry.state == GuardState.UNGUARDED or bool(entry.flags & GuardFlag.AUDIT)

    def leased(self, device: Device, *, cluster: bool = False) -> bool:
        return self.live(device) and decide.covers(GuardFlag(self.entry(device).flags), cluster)

    def usable(self, device: Device, *, cluster: bool = False) -> bool:
        return not self.enforces or self.needs_no_lease(device) or self.leased(device, cluster=cluster)

    def unanswered(self, device: Device) -> int:
        """Tell the errno for what needs a lease while no daemon answers, or 0."""
        entry = self.entry(device)
        passes = entry.flags & GuardFlag.AUDIT or (entry.state == GuardState.UNKNOWN and self._allows_unknown())
        return 0 if passes else self.error(device)

    def error(self, device: Device) -> int:
        """The errno with which the kernel refuses by itself."""
        entry = self.entry(device)
        return errno.EAGAIN if entry.state == GuardState.UNKNOWN else -entry.error or errno.EBUSY

    def guard(self, frame: Frame, file: File) -> None:
        """Judge an open by the kernel. Raises Refused."""
        reply = frame.reply
        in_mount = bool(frame.fstype)
        facts = self._facts(file.device)
        early = file.holder == "btrfs"
        pool = file.holder.startswith("md")
        allows = self._allows_unknown()
        question = decide.GuardInput(
            *facts, True, in_mount, not early, False, allows, early=early, pool=pool, will_ask=frame.will_ask
        )
        decision = decide.decide(question)
        if decision is decide.GuardDecision.PASS_BEFORE_ASK and file.exclusive:
            frame.early.append(file.device)
        is_recorded = in_mount and not early and reply is not None and reply.nonce  # by the daemon's own verdict
        would = decision is decide.GuardDecision.WOULD_REFUSE and not is_recorded
        if self.enforces and (would or decision is decide.GuardDecision.REFUSE):
            unanswered = reply.intent if reply and not reply.nonce else 0
            flags = EventFlag.WRITE | EventFlag.IN_MOUNT * in_mount | EventFlag.FAIL_MODE * bool(unanswered)
            flags |= EventFlag.POOL * (pool and GuardFlag.POOL not in facts[1])
            error = 0 if would else self.error(file.device)
            told = {"intent": unanswered or next(world.numbers), "state": facts[0], "error": -error, "flags": flags}
            kind = EventKind.GUARD_WOULD if would else EventKind.GUARD_REFUSED
            self.report(kind, file.device.dev, frame.task, **told, **frame.fields())
            if error:
                raise Refused(error)

    # -- ledger.h ----------------------------------------------------------------------------------------------------

    def counts(self, device: Device) -> abi.LedgerEntry:
        counts = self.tables.ledger.get(device.dev.to_kernel()) or abi.LedgerEntry()
        self.tables.ledger.put(device.dev.to_kernel(), counts)
        return counts

    def count(self, file: File, *, in_mount: bool = False) -> None:
        """Count a file. That of a program is unpermitted at first."""
        if self.attached:
            file.key = next(world.numbers)
            flags = UseFlag.BY_PROGRAM | UseFlag.UNPERMITTED if file.pid else 0
            if file.holder == "btrfs" and in_mount:
                flags = UseFlag.EARLY if file.exclusive else UseFlag.UNPERMITTED
            use = abi.UseEntry(dev=file.device.dev.to_kernel(), since_ns=boot_ns(), tgid=file.pid, flags=flags)
            self.tables.uses.put(file.key, use)
            counts = self.counts(file.device)
            counts.uses += 1
            counts.opened += 1
            counts.unpermitted += bool(flags & UseFlag.UNPERMITTED)

    def permit(self, file: File) -> None:
        if use := self.tables.uses.get(file.key):
            use.flags = UseFlag.BY_PROGRAM
            self.counts(file.device).unpermitted -= 1

    def count_writer(self, file: File) -> None:
        """Let a file waive the deadline of its device."""
        if use := self.tables.uses.get(file.key):
            use.flags |= UseFlag.WRITER

    def note_member(self, file: File, task: Task) -> None:
        """Note that a mount has claimed a device."""
        self.tables.writers.put(file.device.dev.to_kernel(), abi.Writers(mount_file=file.key, mounter=task.pid))

    def hold_back(self, device: Device, change: int) -> None:
        """Count the claim of a mount as unpermitted while it asks: 1 before, and -1 after."""
        self.counts(device).unpermitted += change
        writers = self.tables.writers.get(device.dev.to_kernel())
        if writers and (use := self.tables.uses.get(writers.mount_file)):
            use.flags ^= UseFlag.HELD_BACK

    def note_mounted(self, file: File, superblock: int) -> None:
        if writers := self.tables.writers.get(file.device.dev.to_kernel()):
            writers.super = superblock

    def uncount(self, file: File) -> None:
        use = self.tables.uses.get(file.key)
        if use is None:
            return
        self.tables.uses.delete(file.key)
        counts = self.counts(file.device)
        counts.uses -= 1
        if use.flags & UseFlag.UNPERMITTED:
            counts.unpermitted -= 1
        else:
            if file.pid:
                self.tables.closes.put(use.dev, abi.Close(at_ns=boot_ns(), tgid=file.pid))
            self.tables.unwritten.delete(use.dev)
            if any(each.device is file.device and each.dirty and each.writes for each in self._files):
                self.tables.unwritten.put(use.dev, cast(Any, True))
        if not counts.uses:
            self.report(EventKind.USE_END, file.device.dev, flags=EventFlag.HOLDER * file.exclusive)

    def born(self, device: Device) -> None:
        """Forget the device that had this number before. A partition inherits from its disk."""
        number = device.dev.to_kernel()
        for table in (self.tables.guard, self.tables.unwritten, self.tables.closes):
            table.delete(number)
        if (whole := self.entry(device.whole)).state:
            state = GuardState.FREE if whole.state in (GuardState.LIVE, GuardState.CLOSING) else whole.state
            self.tables.guard.put(number, abi.GuardTableEntry(state=state, flags=whole.flags, error=whole.error))
        self.report(EventKind.DEVICE_ADDED, device.dev)


def _of_task(task: Task) -> dict[str, object]:
    return {"tid": task.pid, "tgid": task.pid, "comm": c_text(task.comm, 16)}
