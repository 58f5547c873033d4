# SPDX-License-Identifier: GPL-2.0-or-later
"""Collect the logs' evidence of which node held which lease when, for ``timeline.py``.

A node's own log records its permits and the ends of its leases. A refusal in another node's log shows who held the
lease at that moment, and since when. Each such fact is a span in which the lease was certainly held.
"""

from __future__ import annotations

import math
from array import array
from collections import defaultdict
from typing import NamedTuple
from urllib.parse import quote

from enforcer.audit.history.fencings import FENCED, fenced_boots
from enforcer.audit.history.notes import reason_of
from enforcer.audit.history.outages import LostRecords, OutageTracker
from enforcer.audit.history.scan import all_to_seconds, to_seconds
from enforcer.audit.read import old_records
from enforcer.audit.read.line import Line, LineHolder
from enforcer.model.events import LEASE_GONE
from enforcer.model.lease_names import PREFIX
from enforcer.util.plural import counted

PERMITTED, RELEASED, LOST, SEEN = range(4)  # how a span is known
ANY_MODE = "?"  # the record does not show whether the lease is shared
_SHARED = ("gfs2", "ocfs2")
_TOKEN_MASK = (1 << 53) - 1  # what a float holds exactly


def conflict_of(line: Line) -> tuple[str, str]:
    """Return the resource that a conflict's note finds on two nodes, or "", and what was found."""
    return (line.resource, line.detail) if line.resource else old_records.conflict(line.reason)


def _mode_of_old_permit(line: Line) -> str:
    """Guess the lease mode of a permit that does not record it.

    A pod's raw disk may be of a claim that nodes share. The end of the lease, or another node, may show that.
    """
    if line.fstype in _SHARED:
        return "CW"
    if old_records.is_for_a_reader(line.reason):
        return "PR"
    return ANY_MODE if line.claim and line.kind == "write-open" else ""


class TimedNote(NamedTuple):
    """Something that happened at one moment. Times are seconds since 1970."""

    at_s: float
    node: str
    resource: str
    text: str


class LeaseSightings:
    """Collects evidence of leases from any number of logs, each log in its order.

    Numbers are kept in arrays, because they are many.
    """

    def __init__(self, *, examples: bool = True, outages: OutageTracker | None = None) -> None:
        def numbers() -> array[float]:
            return array("d")

        # (resource, holder, its boot, mode, who reports it) -> token, how, from, to; token, how ...
        self.spans: defaultdict[tuple[str, str, str, str, str], array[float]] = defaultdict(numbers)
        self.refusals: defaultdict[tuple[str, str], array[float]] = defaultdict(numbers)  # by resource and node
        self.would_refuse: defaultdict[tuple[str, str], array[float]] = defaultdict(numbers)  # the same, in mode audit
        self.let_through: defaultdict[tuple[str, str, str], array[float]] = defaultdict(numbers)  # and by holder
        self.conflicts: list[TimedNote] = []
        # A conflict is over; without a resource: a new daemon scans for them again.
        self.conflict_ends: list[TimedNote] = []
        self.fenced: dict[str, TimedNote] = {}  # by boot id
        self.cut: defaultdict[str, array[float]] = defaultdict(numbers)  # by boot id: when it has cut itself off
        self.stranded = set[tuple[str, int, str]]()  # (boot id, token, resource): separate uses may have one token
        self.handed_over = set[tuple[str, int]]()  # (boot id, token) of leases that two nodes may have at once
        self.gaps: list[tuple[str, float, float, str]] = []  # node, from, to, why
        self.boots: dict[tuple[str, str], float] = {}  # (node, boot id) -> its first record
        self.first_s, self.last_s = math.inf, 0.0  # the files of one node may come in any order
        self.latest: dict[str, Line] = {}  # by node
        self.unmounted: defaultdict[tuple[str, str], array[float]] = defaultdict(numbers)  # by resource and boot id
        self.examples: dict[tuple[tuple[str, ...], str], Line] = {}  # one record for each device, with its names
        self.mount_points: dict[str, str] = {}  # by resource: where it was last mounted, or else was to be
        self._with_examples = examples
        self._outages = outages or OutageTracker()

    def add(self, lines: list[Line]) -> None:
        """Add a batch of records."""
        self.add_mount_points(lines)
        latest, times = self.latest, all_to_seconds([line.time for line in lines])
        for at_s in filter(None, times[:1] + times[-1:]):
            self.first_s, self.last_s = min(self.first_s, at_s), max(self.last_s, at_s)
        for line, at_s in zip(lines, times, strict=True):
            if not at_s:
                continue
            node, boot_id, device = line.node, line.boot_id, line.device
            before = latest.get(node)
            if before is None or before.boot_id != boot_id:
                self.boots.setdefault((node, boot_id), at_s)
            if device is None:
                self._add_note(line, at_s, before)
            elif line.kind == "umount":
                for resource in device.resources:
                    self.unmounted[resource, boot_id].append(at_s)
            else:
                if self._with_examples:
                    self.examples.setdefault(
                        (device.resources, f"{device.name} {line.source_path} {line.target}"), line
                    )
                if line.effect != "permit":
                    self._add_refusal(line, at_s, device.resources)
                for resource in device.resources if line.token and line.effect == "permit" else ():
                    key = (resource, node, boot_id, line.mode or _mode_of_old_permit(line), node)
                    self.spans[key].fromlist([line.token & _TOKEN_MASK, PERMITTED, at_s, at_s])
            if line.kind != "adopt" or before is None:  # those come before the daemon says that it has started
                latest[line.node] = line

    def add_mount_points(self, lines: list[Line]) -> None:
        """Note only where each resource is mounted."""
        for line in [line for line in lines if line.target and line.kind in ("mount", "mounted")]:
            for resource in line.device.resources if line.device else line.resources:
                if line.effect != "refuse" or resource not in self.mount_points:
                    self.mount_points[resource] = line.target

    def _add_refusal(self, line: Line, at_s: float, resources: tuple[str, ...]) -> None:
        stopped = self.would_refuse if line.effect == "would-refuse" else self.refusals
        for resource in resources:
            stopped[resource, line.node].append(at_s)
        if line.holder and line.source == "store":  # what the guard knows of others may be seconds old
            self._add_holder(line, line.holder, at_s, resources)
        if line.holder and line.effect == "would-refuse" and line.holder.node != line.node:
            self.let_through[line.holder.resource, line.node, line.holder.node].append(at_s)

    def _add_holder(self, line: Line, holder: LineHolder, at_s: float, refused: tuple[str, ...]) -> None:
        if holder.liveness != "live":  # a refusal names only one of the blocking leases
            self.stranded.update((holder.boot_id, holder.token, each) for each in (holder.resource, *refused))
        key = (holder.resource, holder.node, holder.boot_id, holder.mode, line.node)
        self.spans[key].fromlist([holder.token & _TOKEN_MASK, SEEN, to_seconds(holder.since) or at_s, at_s])

    def _add_note(self, line: Line, at_s: float, before: Line | None) -> None:
        kind, node, token = line.kind, line.node, line.token & _TOKEN_MASK
        if kind == LEASE_GONE:
            until_s = to_seconds(line.until)
            span = [token, RELEASED if until_s else LOST, to_seconds(line.since) or at_s, until_s or at_s]
            self.spans[line.resource, node, line.boot_id, line.mode, node].fromlist(span)
        elif kind in ("lease-acquire", "lease-release", "lease-lost") and token:
            how = PERMITTED if kind == "lease-acquire" else RELEASED if kind == "lease-release" else LOST
            self.spans[PREFIX + quote(line.name, safe=":", errors="replace"), node, line.boot_id, "EX", node].extend(
                (token, how, at_s, at_s)
            )
        elif kind == "adopt" and line.resources:
            for resource in line.resources:
                key = (resource, node, line.boot_id, line.mode or ANY_MODE, node)
                self.spans[key].extend((token, PERMITTED, at_s, at_s))
        elif kind == "adopt" and (old := old_records.adopted_lease(line.reason)):
            self.spans[old[0], node, line.boot_id, ANY_MODE, node].extend((old[1] & _TOKEN_MASK, PERMITTED, at_s, at_s))
        elif kind == "handover":
            self.handed_over.add((line.boot_id, token))
        if kind != LEASE_GONE:  # most notes are
            self._add_node_note(line, at_s, before)

    def _add_node_note(self, line: Line, at_s: float, before: Line | None) -> None:
        kind, node = line.kind, line.node
        self.gaps += self._outages.add(line, before)
        if kind == "mounted" and self._with_examples:
            self.examples.setdefault((line.resources, f"{line.source_path} {line.target}"), line)
        elif kind == "cut":
            self.cut[line.boot_id].append(at_s)
        elif kind == "conflict" and (found := conflict_of(line))[0]:
            by_lun = {each.partition("/")[0]: each for each in reversed(line.resources or found[:1])}
            self.conflicts += [TimedNote(at_s, node, each, found[1]) for each in by_lun.values()]
        elif kind == "conflict-over" and (found := conflict_of(line))[0]:
            self.conflict_ends += [TimedNote(at_s, node, each, found[1]) for each in line.resources or found[:1]]
        elif kind == FENCED:
            note = TimedNote(at_s, node, "", reason_of(line))
            for boot_id in fenced_boots(line):
                self.fenced[boot_id] = min(note, self.fenced.get(boot_id, note))
        elif kind == "gap" and before is not None:
            why = f"{counted(line.lost, 'record was', 'records were')} lost" if line.lost else "a line is damaged"
            self.gaps.append(LostRecords((node, to_seconds(before.time), at_s, why)))
        elif kind == "start" and line.since:  # this daemon has found its conflicts after that
            self.conflict_ends.append(TimedNote(to_seconds(line.since) - 0.001, node, "", ""))
        elif kind == "start" and before and before.kind not in ("adopt", "conflict") and before.time <= line.time:
            self.conflict_ends.append(TimedNote(at_s, node, "", ""))
