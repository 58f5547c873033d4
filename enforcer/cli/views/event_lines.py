# SPDX-License-Identifier: GPL-2.0-or-later
"""An event as one line for people."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime

from enforcer.model import events
from enforcer.util.json_fields import mapping, number, text, texts

Event = Mapping[str, object]


def line(event: Event) -> str:
    """Escaped, and on one line whatever the names are."""
    missed = " (while enforcerd was away)" if event.get("missed") is True else ""
    return f"{_when(text(event, 'time'))}  {_sentence(event)}{missed}"


def by_whom(facts: Event) -> str:
    """``mount (session-3.scope, root)``; "" if nothing is known."""
    by = mapping(facts, "by")
    uid = by.get("uid")
    user = "" if not isinstance(uid, int) else "root" if uid == 0 else f"uid {uid}"
    more = ", ".join(filter(None, (text(by, "unit"), user)))
    return f"{text(by, 'program')} ({more})" if more else text(by, "program")


def where(facts: Event) -> str:
    """The mount points."""
    return " and ".join(texts(facts, "targets")) or "no mount point"


def _sentence(event: Event) -> str:
    kind = text(event, "event")
    match kind:
        case events.MOUNTED | events.GONE:
            return _mount(kind, event)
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


def _mount(kind: str, event: Event) -> str:
    what = f"{text(mapping(event, 'device'), 'name')} ({text(event, 'fstype') or 'filesystem'})"
    if kind == events.GONE:
        unguarded = text(event, "why") == "unguarded"
        return f"{what} is {'not guarded' if unguarded else 'not mounted'} any more; it was at {where(event)}"
    by = by_whom(event)
    only = ", read-only" if event.get("read_only") is True else ""
    return f"{what} is mounted at {where(event)}{only}{f', by {by}' if by else ''}"


def _token(event: Event) -> str:
    return f"token {number(event, 'token')}"


def _when(told: str) -> str:
    try:
        return datetime.fromisoformat(told).astimezone().strftime("%Y-%m-%d %H:%M:%S")
    except ValueError:
        return told
