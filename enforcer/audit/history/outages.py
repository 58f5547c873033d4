# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the times in which a node had no daemon, and those in which it had no gate either."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from enforcer.audit.history.notes import note_keys
from enforcer.audit.history.scan import to_seconds
from enforcer.audit.read.line import Line

Gap = tuple[str, float, float, str]  # node, from, to, why
STOPPED = "enforcerd was stopped"
_DIED = "enforcerd ended without a stop record in this period"
#: A daemon may write these before its note ``start``.
_EARLY = frozenset({"adopt", "conflict", "hold", "mounted", "outdated", "outdated-over", "quorum", "unreserved"})


class LostRecords(Gap):
    """A gap in the log, in which the daemon may have run."""

    __slots__ = ()


class GateOutage(Gap):
    """A gap without a gate, in which nothing was refused."""

    __slots__ = ()


class OngoingGateOutage(GateOutage):
    """A gap without a gate whose length is not known, because it outlasts the logs."""

    __slots__ = ()


@dataclass(slots=True)
class _NodeHistory:
    started: str = ""
    alive: Line | None = None  # the last record that is surely of the daemon before
    stop: Line | None = None
    off: Line | None = None


class OutageTracker:
    """Finds outages in the notes of each node, which must come in order."""

    def __init__(self) -> None:
        self._nodes: dict[str, _NodeHistory] = {}

    def add(self, note: Line, before: Line | None) -> list[Gap]:
        """Return the gaps that end with this note. ``before`` is the node's previous record."""
        node = self._nodes.get(note.node) or self._nodes.setdefault(note.node, _NodeHistory())
        if before is not None and before.kind not in _EARLY and not note_keys(before).user:
            node.alive = before
        if note.kind == "start":
            self._nodes[note.node] = _NodeHistory(note.time)
            return [gap for gap in _gaps_before_start(node, note) if gap[1] <= gap[2]]
        if note.kind == "stop":
            node.stop = node.stop or note  # a start that fails writes one more
        if (note.kind in ("detach", "off") or note_keys(note).pinned is False) and note.time >= node.started:
            node.off = node.off or note
        return []

    def ongoing(self, until_s: float) -> Iterator[Gap]:
        """Yield the gaps whose ends are in no log."""
        for name, node in self._nodes.items():
            off_s = to_seconds(node.off.time) if node.off else until_s
            if node.stop and node.stop is not node.off:
                yield name, to_seconds(node.stop.time), off_s, STOPPED
            if node.off:
                yield OngoingGateOutage(
                    (name, off_s, until_s, f"{_describe_no_gate(node.off)}, and not back in these logs")
                )


def _gaps_before_start(node: _NodeHistory, start: Line) -> Iterator[Gap]:
    keys, last, off = note_keys(start), node.stop or node.alive, node.off
    end_s = to_seconds(start.since or start.time)
    if last is not None and last is not off:
        from_s = to_seconds(last.time if node.stop else keys.last_record or last.time)
        if off is None and keys.adopted is False and last.boot_id == start.boot_id:
            yield GateOutage((start.node, from_s, end_s, "no daemon, and NO GATE from an unrecorded moment on"))
        else:
            yield start.node, from_s, to_seconds(off.time) if off else end_s, STOPPED if node.stop else _DIED
    if off is not None:
        reboot = "" if off.boot_id == start.boot_id else ", until after a reboot"
        yield GateOutage((start.node, to_seconds(off.time), end_s, _describe_no_gate(off) + reboot))


def _describe_no_gate(off: Line) -> str:
    if off.kind == "stop":
        return "NO GATE: it was not pinned, and ended with enforcerd"
    keys = note_keys(off)
    return f"NO GATE: switched off by {keys.user or 'an unknown user'} ({keys.command or 'enforcer off'})"
