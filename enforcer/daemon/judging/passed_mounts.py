# SPDX-License-Identifier: GPL-2.0-or-later
"""The records of mounts that the kernel has passed without a question (``bpf/local.h``).

A record waits for the end of its mount. Only then is it certain which device the source was, and that neither a later
question nor a refusal has its own record.
"""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.reporting.recorder import AuditRecorder
from enforcer.daemon.requests import callers
from enforcer.kernel.abi import EventFlag, EventKind
from enforcer.kernel.events import KernelEvent
from enforcer.model.disks.resource import DevNum, UseKind
from enforcer.model.intent import Caller, Effect, Intent, Judged, Source, Verdict
from enforcer.policy.engine import PolicyVerdict, decide
from enforcer.policy.words import spelling
from enforcer.util.escape import for_terminal, from_bytes

_END_S = 35.0  # the end of a mount may never be reported; this is longer than any question about it takes


class PassedMounts:
    """Records the passed mounts from the kernel's events, on the loop."""

    def __init__(self, devices: Devices, policy: CurrentPolicy, recorder: AuditRecorder, store_name: str) -> None:
        self._devices = devices
        self._policy = policy
        self._recorder = recorder
        self._store_name = store_name
        self._timers: dict[int, asyncio.TimerHandle] = {}
        self._events: dict[int, KernelEvent] = {}

    def on_kernel_event(self, event: KernelEvent) -> None:
        """Keep a mount that has passed, and record it at its end."""
        if event.kind is EventKind.PASSED:
            self._events[event.intent] = event
            loop = asyncio.get_running_loop()
            self._timers[event.intent] = loop.call_later(_END_S, self._record, event.intent, event.dev)
        elif event.kind is EventKind.MOUNT_DONE and event.intent in self._events:
            self._record(event.intent, event.dev if EventFlag.PASSED in event.flags else None)

    def close(self) -> None:
        """Record the mounts that are under way. The next daemon receives only their ends."""
        for number, event in list(self._events.items()):
            self._record(number, event.dev)

    def _record(self, number: int, dev: DevNum | None) -> None:
        """Record a mount that has ended. ``dev`` is None if the mount has another record."""
        self._timers.pop(number).cancel()
        event = self._events.pop(number)
        passed = event.passed
        if dev is None or passed is None:
            return
        cgroup = from_bytes(passed.cgroup)
        caller = Caller(
            pid=event.tgid,
            tid=event.tid,
            uid=event.uid,
            comm=from_bytes(event.comm),
            exe=for_terminal(os.fsdecode(passed.exe), 4096),
            cgroup=cgroup,
            unit=callers.unit_of(cgroup),
            mount_ns=event.mount_ns,
            syscall=callers.syscall_name(event.syscall_nr),
        )
        known = self._devices.known.get(dev)
        intent = Intent(
            number,
            UseKind.MOUNT,
            caller,
            fstype=from_bytes(event.fstype),
            source=from_bytes(event.source),
            target=from_bytes(passed.target),
            read_only=bool(event.mode),
            dev=dev if dev.to_kernel() else None,
            device=known.device if known else None,
        )
        build = self._recorder.prefetch_program(passed.exe, passed.exe_ino, passed.exe_bytes)
        self._recorder.record_verdict(intent, self._verdict(intent), extra=build)

    def _verdict(self, intent: Intent) -> Verdict:
        """Build a permit with the policy's reason, unless the device or the policy has changed since."""
        policy = self._policy.now
        reason = "the kernel knew its source as a local disk"
        verdict = Verdict(Effect.PERMIT, 0, Source.GUARD, reason, generation=policy.generation, store=self._store_name)
        if intent.device is None:
            return verdict
        facts = self._devices.other_nodes.facts(intent.device, intent.device.problem)
        decision = decide(policy, intent, facts)
        if decision.action is not PolicyVerdict.PERMIT:
            return verdict
        seen = ((intent.device, facts.seen_by),)
        judged = Judged(spelling(decision.action), str(decision.mode), seen, alone=self._devices.other_nodes.alone)
        return replace(verdict, reason=decision.reason, rule=decision.rule, default=decision.default, judged=judged)
