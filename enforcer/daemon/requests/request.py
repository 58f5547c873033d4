# SPDX-License-Identifier: GPL-2.0-or-later
"""A request: one attempt of a program to bring a device into use, from the gate that holds it to its answer.

``daemon/judging/pending.py`` makes it when a gate asks, ``judge.py`` takes it through the stages, and it waits until
its caller has the answer. A signal restarts the caller's system call, and the kernel then asks again. That is still the
same request.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Final

from enforcer.cluster.view import Opinion
from enforcer.daemon.checks.grant_reads import GrantReads
from enforcer.daemon.devices.guard.reloads import TableReload
from enforcer.daemon.devices.guard.volume_loads import VolumeLoad
from enforcer.daemon.leases.grant.sharing import LeaseTerms
from enforcer.daemon.requests import callers
from enforcer.kernel import abi
from enforcer.model.disks.pools import Pool
from enforcer.model.disks.resource import Device, DevNum, UseKind
from enforcer.model.intent import Caller, Effect, Intent, Judged, Source, Verdict
from enforcer.model.lease import Denied
from enforcer.model.steps import RequestSteps, Step
from enforcer.model.workload import Workload
from enforcer.policy.engine import Decision
from enforcer.policy.rules import RuleMode
from enforcer.storage.dmtable import DmTable
from enforcer.util.clock import boot_ns
from enforcer.util.escape import from_bytes

_TICK_NS = 1_000_000_000 // os.sysconf("SC_CLK_TCK")  # /proc gives a task's start time in this unit
_SLOW_NS = 1_000_000_000  # the record of a quicker request names no step
_COPIED_FLAGS = sum(abi.AskFlag) - abi.AskFlag.DENIED
# A reader's permit is none for a writer, and one under a lease is none when that has gone.
_KEY_FLAGS = abi.AskFlag.READ_ONLY | abi.AskFlag.EXCLUSIVE | abi.AskFlag.LEASED
WritersCheck = Callable[[], Awaitable[Denied | None]]
MapCheck = Callable[[tuple[Device, ...], GrantReads], Awaitable[Denied | None]]


@dataclass(slots=True, unsafe_hash=True)  # not frozen: a frozen one is slower to make, and callers wait
class AskEntry:
    """A copy of a request's entry in the kernel's table ``asks``."""

    op: abi.Op
    number: int
    tid: int
    tgid: int
    uid: int
    start_ns: int
    asked_ns: int  # boot clock
    dev: DevNum | None
    arg: int
    cmd: int
    syscall_nr: int
    mount_ns: int
    flags: abi.AskFlag
    comm: bytes
    fstype: bytes
    source: bytes
    target: bytes
    options: bytes = b""

    @classmethod
    def from_kernel(cls, raw: abi.Ask) -> AskEntry:
        """Copy one element of the table. Raises ValueError for an op that this version does not know."""
        return cls(
            abi.Op(raw.op),
            raw.intent,
            raw.tid,
            raw.tgid,
            raw.uid,
            raw.start_ns,
            raw.asked_ns,
            DevNum.from_kernel(raw.dev) if raw.dev else None,
            raw.arg,
            raw.cmd,
            raw.syscall_nr,
            raw.mount_ns,
            abi.AskFlag(raw.flags & _COPIED_FLAGS),
            abi.c_text(raw.comm),
            abi.c_text(raw.fstype),
            abi.c_text(raw.source),
            abi.c_text(raw.target),
            abi.c_text(raw.options),
        )

    @property
    def has_context(self) -> bool:
        """True if the kernel has parsed the options of this mount. Then ``arg`` is their key in ``params``."""
        return self.op is abi.Op.SB_ALLOC or (self.op is abi.Op.SB_MOUNT and self.arg != 0)

    @property
    def key(self) -> tuple[object, ...]:
        """A key that is equal for a system call and for its restart after a signal."""
        return (
            self.tid,
            self.start_ns,
            self.op,
            self.dev,
            0 if self.op is abi.Op.SB_MOUNT else self.arg,  # a restarted mount(2) has a new context
            self.cmd,
            self.flags & _KEY_FLAGS,
            self.fstype,
            self.source,
            self.target,
            self.options,
        )


@dataclass(slots=True, unsafe_hash=True)  # not frozen: a frozen one is slower to make, and callers wait
class ResolvedDevices:
    """The devices that a request touches.

    At first it has only what the kernel reported; ``resolver.py`` finds the rest.
    """

    dev: DevNum | None
    fstype: str
    source: str
    device: Device | None = None
    others: tuple[Device, ...] = ()  # the other devices of its set
    problem: str = ""  # why a part of it could not be resolved
    carrier: bool = False  # a multipath map takes its paths: no lease, and no use
    misplaced_reason: str = ""  # why a piece of a multipath map must not get this table
    scratch: Effect | None = None  # it touches only a scratch device of the self-test, which has asked for this
    table: DmTable | None = None  # that is to be loaded
    paths: tuple[tuple[bytes, DevNum], ...] = ()  # the devices that it names by a path
    no_use: bool = False  # a multipath map takes its paths for a use above it: that needs the lease, and is counted
    # ``table`` with name, uuid and number of its map, if the kernel has reported them.
    named_table: DmTable | None = None
    reload: TableReload | None = None  # the table concerns an unguarded device
    retired: frozenset[DevNum] = frozenset()  # of its set, those that have left the btrfs


@dataclass(slots=True, eq=False)
class Request:
    """One request. Each stage reads the fields that earlier stages have set, and sets its own."""

    entry: AskEntry
    number: int  # names it in the audit log and to the kernel, however often its call is restarted
    asked_ns: int  # boot clock, at the first call
    caller: Caller
    caller_start_ticks: int | None  # ticks after boot: tells a reused thread id apart

    # What the stages write, in their order.
    deadline_ns: int = field(default=0, init=False)  # boot clock
    resolved: ResolvedDevices = field(init=False)
    check_maps: MapCheck | None = field(default=None, init=False)  # also objects to a map that a reload would change
    prepared: bool = field(default=False, init=False)  # a rule has steps for it
    unfinished: bool = field(default=False, init=False)  # an enforcing rule awaits its steps, or a new lease
    workload: Workload | None = field(default=None, init=False)  # its pods and their claim
    arguments: tuple[str, ...] = field(default=(), init=False, repr=False)  # its caller's, if they were read for that
    claim_late: bool = field(default=False, init=False)  # the API server has not answered that in time
    volume: VolumeLoad | None = field(default=None, init=False)  # it is the table of a volume with a lease of its own
    lease_reason: str = field(default="", init=False)  # why it needs the lease of the whole disk, if that is not plain
    decision: Decision = field(init=False)  # of the policy
    judged: Judged | None = field(default=None, init=False)  # the same, for the record
    joining_pool: Pool | None = field(default=None, init=False)  # ZFS is about to add the device to it
    part: int = field(default=0, init=False)  # counts the disks of one ioctl, which are judged side by side
    may_wait: bool = field(default=True, init=False)  # for a lease, if its rule says so
    pools: frozenset[Pool] = field(default=frozenset(), init=False)  # whose leases it needs too
    terms: LeaseTerms = field(init=False)  # in which mode it needs its lease
    check_writers: WritersCheck | None = field(default=None, init=False)  # is called once it has a shared lease
    for_process: bool = field(default=False, init=False)  # its permit stays until a stage has seen its process finish
    opinion: Opinion = field(init=False)  # of the cluster manager
    wait_reason: str = field(default="", init=False)  # the reason of the last refusal that was worth another try
    holder_fenced: bool = field(default=False, init=False)  # who held the lease was fenced while the request waited
    verdict: Verdict | None = field(default=None, init=False)
    verdict_ns: int = field(default=0, init=False)  # boot clock

    # Where its time goes.
    steps: RequestSteps | None = field(default=None, init=False)  # None until it is judged
    _stages: list[tuple[str, int]] = field(default_factory=list, init=False)  # each with the boot clock at its start

    # Its caller, who sleeps in a read from FUSE until the answer comes.
    read: int | None = field(default=None, init=False)  # number of that read, None while the caller handles a signal
    restart_number: int = field(default=0, init=False)  # the number that the kernel has given to a restarted call
    nonce: int = field(default=0, init=False)  # shows the kernel that the answer belongs to this read
    interrupted_ns: int | None = field(default=None, init=False)  # boot clock at which a signal took the caller away
    prefetched: object = field(default=None, init=False)  # what the recorder began to read while the caller waits
    recorded: bool = field(default=False, init=False)

    def __post_init__(self) -> None:
        self.reset_resolved()

    @classmethod
    def from_entry(cls, entry: AskEntry) -> Request:
        """Create a request, with the facts about its caller from /proc."""
        caller = callers.read_caller(
            entry.tid, entry.tgid, entry.uid, entry.comm, mount_ns=entry.mount_ns, syscall_nr=entry.syscall_nr
        )
        return cls(entry, entry.number, entry.asked_ns, caller, entry.start_ns // _TICK_NS)

    def reset_resolved(self) -> None:
        """Reset the request to what the kernel reported.

        What the stages have found is not recorded unless they reach a verdict.
        """
        self.resolved, self.lease_reason, self.holder_fenced = self._unresolved(), "", False
        self.judged, self.volume, self.for_process = None, None, False
        self.workload, self.claim_late = None, False
        self.pools = frozenset()
        self.check_writers = None

    def start_steps(self, name_of: Callable[[DevNum], str]) -> RequestSteps:
        """Restart the timing of its steps, from the kernel's question on."""
        self._stages.clear()
        self.steps = RequestSteps(self.number, self.entry.asked_ns, name_of)
        return self.steps

    def time_as(self, key: str) -> None:
        """Count the time from now on under this key of the record's ``latency_us``."""
        self._stages.append((key, boot_ns()))

    def stages_ns(self) -> dict[str, int]:
        """Add up the time under each key, until now."""
        took_ns: dict[str, int] = {}
        for (key, began_ns), (_, ended_ns) in pairwise([*self._stages, ("", boot_ns())]):
            if key != "prepare" or self.prepared:
                took_ns[key] = took_ns.get(key, 0) + ended_ns - began_ns
        return took_ns

    @property
    def permit_number(self) -> int:
        """The number under which ``Leases`` keeps its permit.

        The refusal of one part must not end the permit of another.
        """
        number = self.number + (self.part << 64)
        return -number if self.for_process else number

    def _unresolved(self) -> ResolvedDevices:
        return ResolvedDevices(self.entry.dev, from_bytes(self.entry.fstype), from_bytes(self.entry.source))

    @property
    def kind(self) -> UseKind:
        """The kind of use that the caller attempts."""
        return callers.use_kind(self.entry.op, self.entry.syscall_nr)

    @property
    def intent(self) -> Intent:
        """The request as policy rules and audit records see it."""
        return self._intent(self.resolved)

    @property
    def unresolved_intent(self) -> Intent:
        """The intent with only what the kernel reported."""
        return self._intent(self._unresolved())

    def _intent(self, resolved: ResolvedDevices) -> Intent:
        entry = self.entry
        return Intent(
            id=self.number,
            kind=self.kind,
            caller=self.caller,
            fstype=resolved.fstype,
            source=resolved.source,
            target=from_bytes(entry.target),
            read_only=abi.AskFlag.READ_ONLY in entry.flags,
            dev=resolved.dev,
            device=resolved.device,
            asked_ns=self.asked_ns,
            source_cut=abi.AskFlag.SOURCE_CUT in entry.flags,
            workload=self.workload,
            arguments=self.arguments,
        )

    def permit(self, source: Source, reason: str) -> Verdict:
        """Return a permit under the rule that decided."""
        return self._verdict(Effect.PERMIT, 0, source, reason)

    def refuse(self, source: Source, reason: str, remedy: str = "") -> Verdict:
        """Return a refusal with the errno of the rule that decided. In mode ``audit`` it is only recorded."""
        effect = Effect.WOULD_REFUSE if self.decision.mode is RuleMode.AUDIT else Effect.REFUSE
        return self._verdict(effect, self.decision.errno or errno.EBUSY, source, reason, remedy)

    def with_step(self, verdict: Verdict) -> Verdict:
        """Add the longest step so far, if the request is slow.

        Most waits end shortly before the deadline, with a refusal of their own. That may blame a step that had no time
        left. So each refusal after half of the deadline names the step, unless it reports a holder or its
        preparation.
        """
        if self.steps is None:
            return verdict
        took_ns = self.steps.took_ns()
        late = 2 * took_ns >= self.deadline_ns - self.entry.asked_ns
        if not late and took_ns < _SLOW_NS and verdict.source is not Source.DEADLINE:
            return verdict
        waited = self.steps.longest()
        reason = verdict.reason
        is_explained = verdict.blocking or verdict.source is Source.PREPARE
        if verdict.source is Source.DEADLINE:
            reason = f"{reason}: {waited}"
        elif late and verdict.effect is not Effect.PERMIT and not is_explained and not verdict.self_test:
            reason = f"{reason}; {waited}"
        return replace(verdict, reason=reason, waited=waited)

    def _verdict(self, effect: Effect, error: int, source: Source, reason: str, remedy: str = "") -> Verdict:
        decision = self.decision
        return Verdict(
            effect,
            error,
            source,
            f"{reason} ({self.lease_reason})" if self.lease_reason else reason,
            rule=decision.rule,
            default=decision.default,
            generation=decision.generation,
            remedy=remedy,
            judged=self.judged,
            forbidden=decision.forbidden if source is Source.POLICY and effect is not Effect.PERMIT else None,
        )


@dataclass(frozen=True, slots=True)
class RetryableRefusal:
    """A refusal that may be over soon. If its rule lets the caller wait, the request is tried again."""

    verdict: Verdict
    at_once: bool = False  # what was in the way has just gone
    step: Step = ("the use that is in its way", None)  # names the wait for the next try
    min_wait_s: float = 0.0  # a caller whose rule has no ``wait`` is tried again for so long


GO_ON: Final = None  # what a stage says if the next one has to decide
Stage = Callable[[Request], Awaitable[Verdict | None]]
