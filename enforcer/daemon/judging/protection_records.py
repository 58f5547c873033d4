# SPDX-License-Identifier: GPL-2.0-or-later
"""Report attempts to harm the gate, and each unlock, to the audit log and the journal."""

from __future__ import annotations

import logging

from enforcer.daemon.reporting.recorder import AuditRecorder
from enforcer.kernel.abi import EventKind, PartKind
from enforcer.kernel.events import KernelEvent
from enforcer.util.escape import from_bytes

log = logging.getLogger(__name__)
REPEAT_NS = 10_000_000_000
_ATTEMPTS: dict[int, str] = {
    PartKind.TABLE: "change a table of the gate",
    PartKind.LINK: "detach a program of the gate",
    PartKind.PINS: "remove or rename a pin of the gate",
    PartKind.MOUNT: "unmount a filesystem that the gate needs",
    PartKind.PROCESSES: "kill, stop or trace a process of mount-enforcer",
    PartKind.TRACING: "switch off kernel.ftrace_enabled",
}


class ProtectionRecords:
    """Writes one record for a series of equal attempts, because ``rm -r`` tries every pin."""

    def __init__(self, recorder: AuditRecorder) -> None:
        self._recorder = recorder
        self._last, self._last_ns = (0, 0), 0

    def on_kernel_event(self, event: KernelEvent) -> None:
        """Record an event of the kind PROTECTED or UNLOCKED."""
        if event.kind is EventKind.UNLOCKED:
            kind, action = "unlock", f"has switched the protection {f'off for {event.mode} s' if event.mode else 'on'}"
        elif (event.tgid, event.mode) == self._last and event.at_ns - self._last_ns < REPEAT_NS:
            return
        else:
            self._last, self._last_ns = (event.tgid, event.mode), event.at_ns
            kind, action = (
                "protected",
                f"may not {_ATTEMPTS.get(event.mode, 'harm the gate')}; enforcer unlock permits it",
            )
        message = f"{from_bytes(event.comm)}[{event.tgid}] {action}"
        log.warning("%s", message)
        self._recorder.notice(kind, message, {"pid": event.tgid, "uid": event.uid, "at_ns": event.at_ns})
