# SPDX-License-Identifier: GPL-2.0-or-later
"""Describe a request in one sentence, for the caller's terminal, the journal and ``explain``."""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import datetime, tzinfo
from typing import Final

from enforcer.audit.attribution import with_user
from enforcer.audit.read.view import AuditRecord, HolderView, parse_time
from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import is_change
from enforcer.model.intent import Effect
from enforcer.model.lease import Liveness
from enforcer.util import json_fields
from enforcer.util.escape import for_terminal

_UTC: Final = re.compile(r"\b\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?Z")
LIMIT: Final = 480  # of the sentence without its event id, so that neither is ever lost to the other

_DONE = {
    "mount": "mounted",
    "swap": "used as swap",
    "write-open": "opened",
    "dm-load": "mapped",
    "loop": "set up as a loop device",
    "umount": "unmounted",
}


def describe_record(record: AuditRecord, zone: tzinfo | None = None) -> str:
    """Describe a record in one sentence, without a full stop.

    Example: ``/dev/sdb1 is in use on node-1 since 12:03; not mounted (EBUSY)``.
    """
    if not record.effect:
        return with_user(for_terminal(record.reason or record.kind, LIMIT), json_fields.text(record.raw, "user"))
    done = _DONE.get(record.kind, "done")
    name = for_terminal(record.device_name or "the device", 160)
    if record.effect == Effect.PERMIT:
        return f"{name} {done}"
    if record.effect == Effect.REFUSE and record.holder and record.device and _has_lvm_change(record.device.resources):
        # It names the volume, which says more than the disk.
        return for_terminal(localize_times(record.reason, zone), LIMIT)
    cause = describe_cause(record, zone)
    if record.device_name not in cause:
        pools = f" ({record.holder.pools})" if record.holder and record.holder.pools else ""
        cause = f"{name}{pools} {cause}" if record.holder else f"{name}: {cause}"
    ending = f"not {done} ({record.errno_name})" if record.errno_name else f"not {done}"
    if record.effect == Effect.WOULD_REFUSE:
        ending = f"would not be {done} if its rule were enforced"
    return f"{for_terminal(cause, LIMIT - 80)}; {ending}"


def _has_lvm_change(resources: Iterable[str]) -> bool:
    return any(is_change(ResourceId.parse(each)) for each in resources)


def describe_cause(record: AuditRecord, zone: tzinfo | None = None) -> str:
    """Describe the cause briefly: the holder if there is one, else the recorded reason."""
    name = record.device_name
    if record.holder is None or (name and name in record.reason):
        return localize_times(record.reason, zone) or "no reason was recorded"
    holder = record.holder
    if holder.liveness in (Liveness.STRANDED, Liveness.PREEMPTIBLE):
        return f"is held by {holder.node}, which is gone but may still write"
    if holder.liveness in (Liveness.FENCED, Liveness.REBOOTED, Liveness.SILENT):
        return f"is still held by {holder.node}, which is {holder.liveness}"
    program = f", taken by {holder.program}" if holder.program else ""
    return f"is in use on {holder.node}{describe_since(holder, record, zone)}{program}"


def describe_since(holder: HolderView, record: AuditRecord, zone: tzinfo | None = None) -> str:
    """Return `` since 12:03``, with the day if it was not the day of the record."""
    began = to_local_time(parse_time(holder.since), zone)
    if began is None:
        return ""
    now = to_local_time(record.when, zone)
    same_day = now is not None and began.date() == now.date()
    return f" since {began:%H:%M}" if same_day else f" since {began:%Y-%m-%d %H:%M}"


def localize_times(text: str, zone: tzinfo | None = None) -> str:
    """Convert the UTC times in a text to the reader's time zone.

    A rule's message or the store may have written them, and one text should have one time zone.
    """

    def localize(found: re.Match[str]) -> str:
        at = to_local_time(parse_time(found[0]), zone)
        return f"{at:%Y-%m-%d %H:%M:%S}" if at else found[0]

    return _UTC.sub(localize, text) if "Z" in text else text


def to_local_time(at: datetime | None, zone: tzinfo | None = None) -> datetime | None:
    """Convert a time to the reader's time zone; None if it is out of range."""
    try:
        return at.astimezone(zone) if at else None
    except (OverflowError, ValueError, OSError):
        return None
