# SPDX-License-Identifier: GPL-2.0-or-later
"""An endless stream of this node's events, which reconnects to a restarted daemon.

What happened in between is found by comparison: each connection begins with all that is in use.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime

from enforcer.frontend.control_client import ControlClient
from enforcer.model.events import ENDED_BY, LIVE, TOO_SLOW
from enforcer.util.errors import NotRunning, PermissionRefused

RECONNECT_DELAY_S = 1.0  # before the next try to connect
MAX_REFUSALS = 3  # one after the other, until they are believed
_NOT_COMPARED = ("time", "now", "missed", "since", "by")  # a daemon that was killed has lost who it was, not what
Event = Mapping[str, object]
Key = tuple[str, str]


def current_uses(client: ControlClient) -> Iterator[Event]:
    """Yield an event for everything that is in use now. Raises NotRunning, PermissionRefused."""
    yield from (event for event in client.stream("events", {"now": True}) if event.get("event") != LIVE)


def follow(
    client: ControlClient, on_disconnect: Callable[[str], None], *, pause_s: float = RECONNECT_DELAY_S
) -> Iterator[Event]:
    """Yield what is in use now, then ``live``, then each new event.

    ``on_disconnect(why)`` is called when the daemon goes away. Raises NotRunning or PermissionRefused if the first
    connection fails.
    """
    known: dict[Key, Event] | None = None
    refused = 0
    while True:
        why, connected = "enforcerd has ended", False
        fresh: dict[Key, Event] = {}
        try:
            for event in client.stream("events", {}):
                kind = str(event.get("event"))
                if kind == TOO_SLOW:
                    why = "these events were read too slowly"
                    break
                if event.get("now") is True:
                    fresh[kind, str(event.get("id"))] = event
                    if known is None:
                        yield event
                elif kind == LIVE:
                    yield from [event] if known is None else _missed_events(known, fresh)
                    known, connected, refused = fresh, True, 0
                else:
                    _apply_event(fresh, kind, event)
                    yield event
        except NotRunning:
            if known is None:
                raise
        except PermissionRefused:  # a daemon that starts opens its socket to the group a moment after it is there
            refused += 1
            if known is None or refused > MAX_REFUSALS:
                raise
        if known is None:
            raise NotRunning("enforcerd ended before it had reported what is in use", hint="systemctl status enforcerd")
        if connected:
            on_disconnect(why)
        time.sleep(pause_s)


def _apply_event(known: dict[Key, Event], kind: str, event: Event) -> None:
    for began, end in ENDED_BY.items():
        if kind == began:
            known[kind, str(event.get("id"))] = event
        elif kind == end:
            known.pop((began, str(event.get("id"))), None)


def _missed_events(before: Mapping[Key, Event], now: Mapping[Key, Event]) -> Iterator[Event]:
    """Yield the events between two snapshots. Their times, and why something ended, are unknown."""
    at = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    for key in before.keys() - now.keys():
        yield {**before[key], "event": ENDED_BY[key[0]], "time": at, "now": False, "why": "", "missed": True}
    for key, event in now.items():
        if key not in before or _compared_fields(event) != _compared_fields(before[key]):
            yield {**event, "time": at, "now": False, "missed": True}


def _compared_fields(event: Event) -> dict[str, object]:
    return {name: value for name, value in event.items() if name not in _NOT_COMPARED}
