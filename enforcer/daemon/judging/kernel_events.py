# SPDX-License-Identifier: GPL-2.0-or-later
"""Handle the kernel's events that need no answer.

These are uses that begin and end, devices that appear and change, and refusals that the guard gave by itself. The last
get their record here, so that an intent refused without an ask still has one, with the holder as the last read of the
store shows it.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.checks.outdated_watch import OutdatedWatch
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.devices.outdated_stacks import REMEDY
from enforcer.daemon.judging.protection_records import ProtectionRecords
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.reporting.recorder import AuditRecorder
from enforcer.daemon.requests import callers
from enforcer.kernel.abi import Alarm, EventFlag, EventKind, GuardState, Op
from enforcer.kernel.events import KernelEvent
from enforcer.model.disks.resource import DevNum, UseKind
from enforcer.model.intent import DENIED, Caller, Effect, Intent, Judged, Source, Verdict
from enforcer.model.lease import HeldLease, Liveness
from enforcer.stores import exclusion, refusals
from enforcer.util.escape import from_bytes

log = logging.getLogger(__name__)
_REASONS = {
    GuardState.UNKNOWN: "the device has not been classified yet",
    GuardState.FREE: "no lease is held here",
    GuardState.CLOSING: "the lease is being released",
    GuardState.ELSEWHERE: "another node holds it",
    GuardState.LIVE: "the lease's deadline has passed",
}
_NO_POOL = "md and ZFS need the lease of the array or pool too, and the disk has only its own"
_MAP_IN_USE = " and it may be meant for a guarded map that is leased or in use"
_POOL_REMEDY = "add the disk with mdadm or zpool, which take both leases"
_CONFLICT_REMEDY = "end one of the two uses and check the filesystem; enforcer who"
_DENIED_REMEDY = "see whether the upcall mount has its label, and let the caller's domain read it: enforcer doctor"
_TICK_NS = 1_000_000_000 // os.sysconf("SC_CLK_TCK")  # /proc gives a task's start time in this unit
_ZFS_OPENS_NS = 30_000_000_000  # for so long after a command, ZFS may open its disks
_ALARMS = {
    Alarm.TASKS_FULL: "too many tasks at once: some of their mounts may be refused",
    Alarm.UNLEASED_SUPERBLOCK: "a superblock without a live lease was refused",
    Alarm.USES_FULL: "a use could not be counted: its lease is kept until the node reboots",
    Alarm.REFUSED_BUT_MOUNTED: "a refused mount joined a live superblock and was undone",
}


class _Barrier(NamedTuple):
    known: KnownDevice
    reason: str
    remedy: str


class KernelEventHandler:
    """Handles kernel events."""

    def __init__(
        self,
        devices: Devices,
        leases: Leases,
        policy: CurrentPolicy,
        recorder: AuditRecorder,
        store_name: str,
        schedule_scan: Callable[[DevNum], None],
        *,
        late: Callable[[int], Verdict | None],
        adopted: Callable[[], bool],
        outdated: OutdatedWatch,
    ) -> None:
        """Store the collaborators.

        ``schedule_scan(dev)`` is called when a device has appeared or changed. ``late(number)`` returns why a request
        was left to the kernel. ``adopted()`` is True once this daemon has adopted the leases of the one before.
        """
        self._adopted = adopted
        self._late = late
        self._outdated = outdated
        self._devices, self._leases, self._policy = devices, leases, policy
        self._recorder, self._store, self._schedule_scan = recorder, store_name, schedule_scan
        self._protection = ProtectionRecords(recorder)
        self._unanswered: dict[int, Intent] = {}
        self._denied: deque[int] = deque(maxlen=1024)  # intents whose callers were not allowed to ask
        self._hidden_from_zfs: tuple[int, Verdict] | None = None  # when a command could last not be read, and why
        self.counts = {"guard_refusals": 0, "guard_would": 0, "alarms": 0, "unanswered": 0}

    def handle(self, event: KernelEvent) -> None:
        """React to one event; called on the loop, in order."""
        match event.kind:
            case EventKind.USE_END | EventKind.SB_GONE:
                self._leases.on_use_ended(event.dev)
            case EventKind.MOUNT_DONE:
                self._on_mount_done(event)
            case EventKind.DEVICE_ADDED if event.dev in self._devices.new_maps:
                self._schedule_scan(event.dev)
            case EventKind.DEVICE_ADDED | EventKind.DEVICE_CHANGED:
                asyncio.get_running_loop().call_later(0.05, self._schedule_scan, event.dev)
            case EventKind.GUARD_REFUSED | EventKind.GUARD_WOULD:
                self._record_guard_refusal(event)
            case EventKind.NO_ANSWER:
                self._on_no_answer(event)
            case EventKind.UMOUNT:
                verdict = self._verdict(Effect.PERMIT, 0, Source.POLICY, "an umount needs no lease")
                self._recorder.record_verdict(self._intent(event, UseKind.UMOUNT), verdict)
            case EventKind.ALARM if event.mode == Alarm.UNLEASED_SUPERBLOCK and (barrier := self._barrier(event.dev)):
                self._refused_superblock(event, barrier)
            case EventKind.ALARM if event.mode == Alarm.UNLEASED_SUPERBLOCK and self._came_too_early(event.dev):
                message = f"a further mount of {event.dev} came before its lease was re-adopted, and must be repeated"
                self._recorder.notice("adopt", message)
            case EventKind.ALARM:
                self._on_alarm(event)
            case EventKind.PROTECTED | EventKind.UNLOCKED:
                self._protection.on_kernel_event(event)

    def _on_mount_done(self, event: KernelEvent) -> None:
        """End a mount's permit, and record the mount if the daemon has not judged it."""
        if event.intent:
            self._leases.acquirer.end_permit(event.intent)
        unanswered = self._unanswered.pop(event.intent, None)
        if unanswered is not None and self._lacked_lease(event):
            silence, remedy = self._no_answer_reason(event)
            verdict = self._verdict(
                Effect.REFUSE, errno.ENOMEM, Source.FAIL_MODE, f"{silence} and {_REASONS[GuardState.FREE]}"
            )
            intent = replace(unanswered, dev=event.dev, device=self._devices.known[event.dev].device)
            self._record(intent, replace(verdict, remedy=remedy), event)
        elif unanswered is not None:
            failed = f"; the mount itself failed (errno {-event.error})" if event.error else ""
            why = DENIED if event.intent in self._denied else "nobody answered"
            reason = f"{why}, and the device is not guarded or is leased here{failed}"
            verdict = self._verdict(Effect.PERMIT, 0, Source.FAIL_MODE, reason)
            self._record(replace(unanswered, dev=event.dev), verdict, event)
        elif EventFlag.JOINED in event.flags and not event.error and not self._is_barred(event.dev):
            numbered = self._intent(event, UseKind.MOUNT)
            self._recorder.record_verdict(
                numbered,
                self._verdict(Effect.PERMIT, 0, Source.GUARD, "joins a superblock that is live here already"),
            )
        self._leases.on_use_ended(event.dev)

    def _lacked_lease(self, event: KernelEvent) -> bool:
        """Return True if the gate has refused a mount whose disks were open already.

        That shows only as ENOMEM.
        """
        known = self._devices.known.get(event.dev)
        enforced = known is not None and known.guarding.guarded and not known.guarding.audit
        return enforced and event.error == -errno.ENOMEM and event.fstype in (b"btrfs", b"bcachefs")

    def _record_guard_refusal(self, event: KernelEvent) -> None:
        """Record what the guard has refused, or would have."""
        would = event.kind is EventKind.GUARD_WOULD
        self.counts["guard_would" if would else "guard_refusals"] += 1
        unanswered = self._unanswered.pop(event.intent, None)
        kind = UseKind.MOUNT if EventFlag.IN_MOUNT in event.flags else UseKind.WRITE_OPEN
        intent = replace(unanswered, dev=event.dev) if unanswered else self._intent(event, kind)
        known = self._devices.known.get(event.dev)
        if known is not None:
            intent = replace(intent, device=known.device)
        reason = (
            _REASONS.get(GuardState(event.state), "no live lease")
            if event.state in set(GuardState)
            else "no live lease"
        )
        blocking: tuple[HeldLease, ...] = ()
        if known is not None and event.state in (GuardState.FREE, GuardState.ELSEWHERE):
            held = self._leases.held_by_others(known.device)
            blocking = tuple(other for other in held if not exclusion.may_take_over(other))
        for_pool = EventFlag.POOL in event.flags
        if for_pool and event.state == GuardState.LIVE:
            reason = _NO_POOL
        if blocking:
            reason = self._leases.kept.explain(refusals.make_refusal(blocking).reason, blocking)
        elif event.state == GuardState.FREE and event.syscall_nr == callers.IOCTL_32:
            reason += ", and an ioctl(2) of a 32-bit program cannot ask for one"
        elif event.state == GuardState.FREE and EventFlag.COMMAND in event.flags:
            reason += ", and a raw command through io_uring cannot ask for one"
        barrier = None if blocking or event.state != GuardState.FREE else self._barrier(event.dev)
        reason = barrier.reason if barrier else reason
        fail_mode = EventFlag.FAIL_MODE in event.flags
        silence, remedy = self._no_answer_reason(event) if fail_mode else ("", "")
        if fail_mode:
            reason = f"{silence} and {reason}"
        verdict = self._verdict(
            Effect.WOULD_REFUSE if would else Effect.REFUSE,
            -event.error,
            Source.FAIL_MODE if fail_mode else Source.GUARD,
            reason,
        )
        if known is not None:
            seen = ((known.device, known.facts.seen_by),)
            verdict = replace(
                verdict,
                rule=known.guarding.rule,
                default=known.guarding.default,
                blocking=blocking,
                judged=Judged("lease", "audit" if would else "enforce", seen, alone=self._devices.other_nodes.alone),
                remedy=remedy if fail_mode else _remedy(event.state, blocking, intent),
            )
        if for_pool and not fail_mode and not blocking:
            verdict = replace(verdict, remedy=_POOL_REMEDY)
        if barrier is not None:
            verdict = replace(verdict, remedy=barrier.remedy)
        if for_pool and self._hidden_from_zfs and event.at_ns - self._hidden_from_zfs[0] < _ZFS_OPENS_NS:
            hidden = self._hidden_from_zfs[1]  # ZFS opens disks in threads of its own, so no number ties them to it
            verdict = replace(verdict, reason=f"{verdict.reason}; {hidden.reason}", remedy=hidden.remedy)
        self._record(intent, verdict, event)

    def _barrier(self, dev: DevNum) -> _Barrier | None:
        """Return why the guard admits nothing new on a device, whoever has its lease.

        A btrfs has a number of its own.
        """
        stacks = self._outdated.forget_stopped()
        btrfs = next((x for x in stacks if x.running.superblock == dev), None)
        known = self._devices.known.get(btrfs.running.devices[0] if btrfs else dev)
        if known is None or not known.guarding.guarded:
            return None
        conflict = self._devices.table.double_use_reason(known.device)
        if stacks and (layer := stacks.layer_under(known.device)):
            return _Barrier(known, layer.refusal_reason(conflict), REMEDY)
        return _Barrier(known, conflict, _CONFLICT_REMEDY) if conflict else None

    def _is_barred(self, dev: DevNum) -> bool:
        """Return True if the kernel refuses a further mount, although it has reported that as done."""
        return (barrier := self._barrier(dev)) is not None and not barrier.known.guarding.audit

    def _refused_superblock(self, event: KernelEvent, barrier: _Barrier) -> None:
        """Record the refusal of a further mount or of a remount. The kernel asks nobody about those."""
        self.counts["guard_refusals"] += 1
        guarding = barrier.known.guarding
        verdict = self._verdict(Effect.REFUSE, guarding.errno or errno.EBUSY, Source.GUARD, barrier.reason)
        verdict = replace(verdict, remedy=barrier.remedy, rule=guarding.rule, default=guarding.default)
        self._recorder.record_verdict(
            self._intent(replace(event, dev=barrier.known.device.dev), UseKind.MOUNT), verdict
        )

    def _hidden_memory_verdict(self, number: int) -> Verdict | None:
        """Return why a request was left to the kernel, if the cause is the caller's hidden memory."""
        late = self._late(number)
        return late if late is not None and late.source is Source.GUARD else None

    def _record(self, intent: Intent, verdict: Verdict, event: KernelEvent) -> None:
        """Record a verdict of the kernel. If this daemon was too late for it, add where its time went."""
        late = self._late(intent.id)
        # The daemon was neither dead nor late, and the caller may still receive the reason.
        if self._hidden_memory_verdict(intent.id):
            self._recorder.record_verdict(intent, replace(verdict, source=Source.GUARD), event.start_ns // _TICK_NS)
            return
        if verdict.source is Source.FAIL_MODE:
            verdict = replace(verdict, may_not_ask=event.intent in self._denied)
        if late is not None and late.waited is not None:
            reason = f"{verdict.reason}; {late.waited}"
            verdict = replace(verdict, reason=reason, waited=late.waited, stages_ns=late.stages_ns)
        self._recorder.record_verdict(intent, verdict)

    def _no_answer_reason(self, event: KernelEvent) -> tuple[str, str]:
        """Return the reason why the event's intent got no answer, and the remedy."""
        if hidden := self._hidden_memory_verdict(event.intent):
            return f"{hidden.reason},", hidden.remedy
        return (DENIED, _DENIED_REMEDY) if event.intent in self._denied else ("enforcerd did not answer", "")

    def _on_no_answer(self, event: KernelEvent) -> None:
        """Record a refusal for want of an answer, or keep the intent until the guard has decided."""
        self.counts["unanswered"] += 1
        if EventFlag.DENIED in event.flags:
            self._denied.append(event.intent)
        kind = callers.use_kind(event.mode, event.syscall_nr) if event.mode in set(Op) else UseKind.MOUNT
        intent = self._intent(event, kind)
        hidden = self._hidden_memory_verdict(event.intent)
        if hidden and event.mode == Op.POOL:
            self._hidden_from_zfs = event.at_ns, hidden
        if event.error and event.syscall_nr == callers.IOCTL_32:
            verdict = self._verdict(
                Effect.REFUSE, -event.error, Source.GUARD, "the kernel cannot ask about an ioctl of a 32-bit program"
            )
            self._recorder.record_verdict(intent, replace(verdict, remedy="use the 64-bit program"))
        elif event.error:
            reason, remedy = self._no_answer_reason(event)
            if hidden:
                reason += _MAP_IN_USE if event.mode == Op.FILE_IOCTL else " and the disk's lease is not held here"
            verdict = self._verdict(Effect.REFUSE, -event.error, Source.FAIL_MODE, reason)
            self._record(intent, replace(verdict, remedy=remedy), event)
        else:
            self._unanswered[event.intent] = intent
            while len(self._unanswered) > 1024:
                self._unanswered.pop(next(iter(self._unanswered)))

    def _came_too_early(self, dev: DevNum) -> bool:
        """Return True if only a new daemon's table has lacked the lease.

        If there is no lease, the next round reports that.
        """
        known = self._devices.known.get(dev)
        leased = not self._adopted() or (known is not None and self._leases.is_covered(known.device))
        return leased and not self._leases.waivers.is_needed()

    def _on_alarm(self, event: KernelEvent) -> None:
        self.counts["alarms"] += 1
        message = _ALARMS.get(Alarm(event.mode), "unknown alarm") if event.mode in set(Alarm) else "unknown alarm"
        log.critical("%s (device %s, %s[%d])", message, event.dev, from_bytes(event.comm), event.tgid)
        self._recorder.notice("alarm", message)

    def _intent(self, event: KernelEvent, kind: UseKind) -> Intent:
        caller = Caller(
            pid=event.tgid,
            tid=event.tid,
            uid=event.uid,
            comm=from_bytes(event.comm),
            mount_ns=event.mount_ns,
            syscall=callers.syscall_name(event.syscall_nr) if event.syscall_nr else "",
        )
        dev = event.dev if event.dev.to_kernel() else None
        known = self._devices.known.get(event.dev)
        return Intent(
            id=event.intent,
            kind=kind,
            caller=caller,
            fstype=from_bytes(event.fstype),
            dev=dev,
            device=known.device if known else None,
            source=f"/dev/{known.device.name}" if known else "",
            asked_ns=0,
        )

    def _verdict(self, effect: Effect, number: int, source: Source, reason: str) -> Verdict:
        return Verdict(effect, number, source, reason, generation=self._policy.now.generation, store=self._store)


def _remedy(state: int, blocking: tuple[HeldLease, ...], intent: Intent) -> str:
    """Return the remedy for a refusal by the guard alone.

    An opener inside the kernel (nvmet, LIO, bcache, drbd) cannot ask for a lease, but it works under one that is live,
    and its own open then keeps that lease. Any open for writing takes it.
    """
    if blocking and not any(other.liveness is Liveness.LIVE for other in blocking):
        return refusals.make_refusal(blocking).remedy
    match state:
        case GuardState.LIVE:
            return "systemctl status enforcer-keeper"
        case GuardState.FREE | GuardState.ELSEWHERE if intent.kind is not UseKind.MOUNT and intent.device is not None:
            name = f"/dev/{intent.device.name.replace('!', '/')}"
            holders = ", ".join(dict.fromkeys(other.lease.holder.node for other in blocking))
            first = f"end its use on {holders}; then hold" if blocking else "hold"
            return f"{first} {name} open for writing while it is taken: exec 9<>{name}; try again; exec 9>&-"
        case GuardState.FREE | GuardState.ELSEWHERE if blocking:
            return "enforcer who"
    return "try again"
