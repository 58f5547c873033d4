# SPDX-License-Identifier: GPL-2.0-or-later
"""Tells the audit log and the journal what the gate has protected itself from, and who has unlocked it."""

from __future__ import annotations

import logging

from enforcer.daemon.reporting.recorder import Recorder
from enforcer.kernel.abi import EventKind, PartKind
from enforcer.kernel.events import KernelEvent
from enforcer.util.escape import from_bytes

log = logging.getLogger(__name__)
AGAIN_NS = 10_000_000_000
_TRIED: dict[int, str] = {
    PartKind.TABLE: "change a table of the gate",
    PartKind.LINK: "detach a program of the gate",
    PartKind.PINS: "remove or rename a pin of the gate",
    PartKind.MOUNT: "unmount a filesystem that the gate needs",
    PartKind.PROCESSES: "kill, stop or trace a process of mount-enforcer",
    PartKind.TRACING: "switch off kernel.ftrace_enabled",
}


class ProtectionRecords:
    """One record for one slip: ``rm -r`` tries every pin."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._last, self._last_ns = (0, 0), 0

    def hear(self, event: KernelEvent) -> None:
        """An event of the kind PROTECTED or UNLOCKED."""
        if event.kind is EventKind.UNLOCKED:
            kind, did = "unlock", f"has switched the protection {f'off for {event.mode} s' if event.mode else 'on'}"
        elif (event.tgid, event.mode) == self._last and event.at_ns - self._last_ns < AGAIN_NS:
            return
        else:
            self._last, self._last_ns = (event.tgid, event.mode), event.at_ns
            kind, did = "protected", f"may not {_TRIED.get(event.mode, 'harm the gate')}; enforcer unlock permits it"
        sentence = f"{from_bytes(event.comm)}[{event.tgid}] {did}"
        log.warning("%s", sentence)
        self._recorder.notice(kind, sentence, {"pid": event.tgid, "uid": event.uid, "at_ns": event.at_ns})
