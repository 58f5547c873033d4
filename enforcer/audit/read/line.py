# SPDX-License-Identifier: GPL-2.0-or-later
"""A reduced record for scans of whole logs: only the needed keys, decoded in one step.

It is ten times quicker to make than an ``AuditRecord``, and its fields have the same names. **Its strings are not
escaped.** ``decoding`` makes it.
"""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass, field
from datetime import datetime

from enforcer.audit.read.view import parse_time


@dataclass(frozen=True, slots=True)
class LineCaller:
    """The caller of a request."""

    pid: int = 0
    tid: int = 0
    uid: int = 0
    comm: str = ""
    exe: str = ""
    unit: str = ""
    cgroup: str = ""


@dataclass(slots=True)
class LineHolder:
    """The holder of the blocking lease."""

    node: str = ""
    boot_id: str = ""
    since: str = ""
    liveness: str = ""
    resource: str = ""
    mode: str = ""
    token: int = 0


@dataclass(slots=True)
class LineDevice:
    """The requested device."""

    dev: str = ""
    name: str = ""
    resources: tuple[str, ...] = ()
    aliases: tuple[str, ...] = ()


@dataclass(slots=True)
class Line:
    """A reduced audit record, with the keys of enforcer.audit(5)."""

    schema: int = 0
    seq: int = 0
    id: str = ""
    boot_id: str = ""
    time: str = ""
    node: str = ""
    kind: str = ""
    effect: str = ""
    reason: str = ""
    rule: str = ""
    default: str = ""
    source: str = ""
    holder: LineHolder | None = None
    token: int = 0
    caller: LineCaller = field(default_factory=LineCaller)
    device: LineDevice | None = None
    source_path: str = ""
    target: str = ""
    fstype: str = ""
    latency_us: dict[str, int] = field(default_factory=dict)
    remedy: str = ""
    lost: int = 0
    resource: str = ""
    resources: tuple[str, ...] = ()
    name: str = ""
    mode: str = ""
    since: str = ""
    until: str = ""
    prev: str | None = None
    _: KW_ONLY  # a released subclass has its own field after ``prev``
    claim: str = ""
    forbidden: bool | None = None
    boot_ids: tuple[str, ...] = ()
    detail: str = ""

    @property
    def when(self) -> datetime | None:
        """The time of the record, or None if it holds none."""
        return parse_time(self.time)

    @property
    def subject(self) -> str:
        """The record's subject, by a name that is the same on all nodes if there is one."""
        device = self.device
        if device and device.resources:
            return self.holder.resource if self.holder else device.resources[0]
        return self.source_path or (device.name or device.dev if device else self.target)
