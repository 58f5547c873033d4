# SPDX-License-Identifier: GPL-2.0-or-later
"""A typed view of a line of the audit log.

Logs outlive versions, and the last line of one may be torn. So any line is taken: unknown keys are kept in ``raw``,
missing or mistyped ones become empty, and what is no record at all becomes None. Strings are escaped once more, because
a log file may have been written by anybody.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Final

from enforcer.model.intent import Caller
from enforcer.util.escape import PATH_LIMIT, for_terminal
from enforcer.util.json_fields import mapping, number, text, texts

SCHEMA: Final = 1
#: Kinds of notes that an administrator must not overlook.
ALARMS = frozenset(
    {"conflict", "alarm", "gap", "cut", "lease-lost", "fence-run", "fence-confirm", "fence-failed", "fence-unproven"}
) | {"detach", "off"}


@dataclass(slots=True)
class HolderView:
    """The holder of the blocking lease, as recorded."""

    node: str
    boot_id: str
    since: str
    liveness: str
    guarantee: str
    resource: str
    token: int
    others: int
    pools: str = ""  # in words, such as "ZFS pool tank"
    program: str = ""  # for which the holder took its lease


@dataclass(slots=True)
class DeviceView:
    """The requested device, as recorded."""

    dev: str
    name: str
    resources: tuple[str, ...]
    aliases: tuple[str, ...]
    attached_by: str


@dataclass(slots=True)  # not frozen: that would take longer than reading the line
class AuditRecord:
    """One line of the log, typed. All strings are escaped, also those of a line that somebody else wrote."""

    raw: Mapping[str, object]
    schema: int
    seq: int
    id: str
    boot_id: str
    time: str
    boot_ns: int
    node: str
    kind: str
    effect: str
    errno_name: str
    errno_number: int
    reason: str
    rule: str
    default: str
    generation: int
    source: str
    holder: HolderView | None
    token: int
    store: str
    caller: Caller
    device: DeviceView | None
    source_path: str
    target: str
    fstype: str
    read_only: bool
    latency_us: Mapping[str, int]
    remedy: str
    veto: str
    prev: str
    lost: int
    why: str
    plain: bool = field(default=False, compare=False)  # made by ``plain_lines``

    @classmethod
    def parse(cls, line: bytes | str) -> AuditRecord | None:
        """Parse one line. Return None if it is damaged: no JSON, or JSON that is no object."""
        try:
            value = json.loads(line)
        except (ValueError, RecursionError):
            return None
        return cls.from_json(value) if isinstance(value, dict) else None

    @classmethod
    def from_json(cls, raw: Mapping[str, object]) -> AuditRecord:
        """Build the typed view of a record that was already parsed."""
        errno = mapping(raw, "errno")
        latency = mapping(raw, "latency_us")
        return cls(
            raw=raw,
            schema=number(raw, "schema"),
            seq=number(raw, "seq"),
            id=text(raw, "id"),
            boot_id=text(raw, "boot_id"),
            time=text(raw, "time"),
            boot_ns=number(raw, "boot_ns"),
            node=text(raw, "node"),
            kind=text(raw, "kind"),
            effect=text(raw, "effect"),
            errno_name=text(errno, "name"),
            errno_number=number(errno, "number"),
            reason=corrected_reason(text(raw, "reason", 1024)),
            rule=text(raw, "rule"),
            default=text(raw, "default"),
            generation=number(raw, "generation"),
            source=text(raw, "source"),
            holder=_holder_view(mapping(raw, "holder")),
            token=number(raw, "token"),
            store=text(raw, "store"),
            caller=_caller_view(mapping(raw, "caller")),
            device=_device_view(mapping(raw, "device")),
            source_path=text(raw, "source_path", PATH_LIMIT),
            target=text(raw, "target", PATH_LIMIT),
            fstype=text(raw, "fstype"),
            read_only=raw.get("read_only") is True,
            latency_us={for_terminal(name, 32): number(latency, name) for name in latency},
            remedy=text(raw, "remedy", 1024),
            veto=text(raw, "veto"),
            prev=text(raw, "prev"),
            lost=number(raw, "lost"),
            why=text(raw, "why", 1024),
        )

    @property
    def is_log_entry(self) -> bool:
        """True if it has what the log gives every line: a schema, a number and the previous hash."""
        return self.schema > 0 and self.seq > 0 and isinstance(self.raw.get("prev"), str)

    @property
    def device_name(self) -> str:
        """The name to show for the request's object: the typed path, the device, or the target."""
        if self.source_path.startswith("/"):
            return self.source_path
        if self.device:
            return f"/dev/{self.device.name}" if self.device.name else self.device.dev
        return self.source_path or self.target

    @property
    def when(self) -> datetime | None:
        """The time of the record, or None if it holds none."""
        return parse_time(self.time)


def corrected_reason(reason: str) -> str:
    """Drop the count that older versions wrote after a torn line. That line may have held a record."""
    return reason.removeprefix("0 records lost: ")


def parse_time(written: str) -> datetime | None:
    """Parse an RFC 3339 time of a store or a record into an aware one; None for anything else."""
    try:
        at = datetime.fromisoformat(written)
    except ValueError:
        return None
    return at if at.tzinfo else at.replace(tzinfo=UTC)


def _holder_view(raw: Mapping[str, object]) -> HolderView | None:
    if not raw:
        return None
    return HolderView(
        node=text(raw, "node"),
        boot_id=text(raw, "boot_id"),
        since=text(raw, "since"),
        liveness=text(raw, "liveness"),
        guarantee=text(raw, "guarantee"),
        resource=text(raw, "resource"),
        token=number(raw, "token"),
        others=number(raw, "others"),
        pools=text(raw, "pools"),
        program=text(raw, "program"),
    )


def _caller_view(raw: Mapping[str, object]) -> Caller:
    return Caller(
        pid=number(raw, "pid"),
        tid=number(raw, "tid"),
        uid=number(raw, "uid"),
        comm=text(raw, "comm", 64),
        exe=text(raw, "exe", PATH_LIMIT),
        build_id=text(raw, "build_id", 64),
        cgroup=text(raw, "cgroup", PATH_LIMIT),
        unit=text(raw, "unit"),
        mount_ns=number(raw, "mount_ns"),
        syscall=text(raw, "syscall", 64),
    )


def _device_view(raw: Mapping[str, object]) -> DeviceView | None:
    if not raw:
        return None
    return DeviceView(
        dev=text(raw, "dev"),
        name=text(raw, "name"),
        resources=texts(raw, "resources"),
        aliases=texts(raw, "aliases"),
        attached_by=text(raw, "attached_by"),
    )
