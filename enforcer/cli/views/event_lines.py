# SPDX-License-Identifier: GPL-2.0-or-later
"""Format an event as one human-readable line."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime

from enforcer.model import events
from enforcer.util.json_fields import mapping, number, text, texts

Event = Mapping[str, object]


def format_event(event: Event) -> str:
    """Format an event, escaped and on one line whatever its names contain."""
    missed = " (while enforcerd was away)" if event.get("missed") is True else ""
    return f"{_local_time(text(event, 'time'))}  {_describe(event)}{missed}"


def format_caller(facts: Event) -> str:
    """Format the caller as ``mount (session-3.scope, root)``, or return "" if it is unknown."""
    by = mapping(facts, "by")
    uid = by.get("uid")
    user = "" if not isinstance(uid, int) else "root" if uid == 0 else f"uid {uid}"
    more = ", ".join(filter(None, (text(by, "unit"), user)))
    return f"{text(by, 'program')} ({more})" if more else text(by, "program")


def format_targets(facts: Event) -> str:
    """Format the mount points."""
    return " and ".join(texts(facts, "targets")) or "no mount point"


def _describe(event: Event) -> str:
    kind = text(event, "event")
    match kind:
        case events.MOUNTED | events.GONE:
            return _describe_mount(kind, event)
        case events.LEASE_TAKEN:
            return f"the lease of {text(event, 'resource')} is held here ({text(event, 'mode')}, {_token(event)})"
        case events.LEASE_GONE:
            lost = text(event, "why") == "lost"
            return f"the lease of {text(event, 'resource')} {'IS LOST' if lost else 'is released'} ({_token(event)})"
        case events.NODE_FENCED:
            return f"{text(event, 'fenced')} was fenced (boot {text(event, 'fenced_boot_id')})"
        case events.TAKEN_OVER:
            return f"{text(event, 'holder')} took {text(event, 'resource')} over from {text(event, 'from')}"
        case events.LIVE:
            return "end of the current state; changes follow as they happen"
    return kind


def _describe_mount(kind: str, event: Event) -> str:
    what = f"{text(mapping(event, 'device'), 'name')} ({text(event, 'fstype') or 'filesystem'})"
    if kind == events.GONE:
        unguarded = text(event, "why") == "unguarded"
        return f"{what} is {'not guarded' if unguarded else 'not mounted'} any more; it was at {format_targets(event)}"
    by = format_caller(event)
    only = ", read-only" if event.get("read_only") is True else ""
    return f"{what} is mounted at {format_targets(event)}{only}{f', by {by}' if by else ''}"


def _token(event: Event) -> str:
    return f"token {number(event, 'token')}"


def _local_time(timestamp: str) -> str:
    try:
        return datetime.fromisoformat(timestamp).astimezone().strftime("%Y-%m-%d %H:%M:%S")
    except ValueError:
        return timestamp
