# SPDX-License-Identifier: GPL-2.0-or-later
"""Build a timeline of each LUN's holders: a lane for each node, the events, and any overlaps."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from heapq import nlargest
from typing import NamedTuple

from enforcer.audit.history.holds import (
    Boots,
    Key,
    LeaseEnd,
    LeasePeriod,
    boots_by_node,
    excludes,
    lease_periods,
    overlaps,
)
from enforcer.audit.history.outages import STOPPED, Gap, GateOutage, LostRecords, OngoingGateOutage, OutageTracker
from enforcer.audit.history.scan import format_seconds, to_seconds
from enforcer.audit.history.sightings import ANY_MODE, LeaseSightings
from enforcer.audit.history.time_scale import STEPS, TimeScale

MAX_LISTED = 100  # leases, and events of each kind, for one LUN: the latest


@dataclass(frozen=True, slots=True)
class TimelineLease:
    """A lease in a timeline, which was held at least up to ``certain``.

    ``until`` is when it had ended at the latest; empty if it may still be held.
    """

    resource: str
    node: str
    mode: str
    token: int
    since: str
    certain: str
    until: str
    ended: LeaseEnd


@dataclass(frozen=True, slots=True)
class TimelineEvent:
    """An event in a timeline. ``kind`` is overlap, fenced, takeover, gap or no-gate."""

    time: str
    kind: str
    node: str
    text: str


@dataclass(slots=True)
class LunTimeline:
    """The timeline of one LUN.

    A lane has one character for each of ``STEPS``, see ``MARKS``. ``parts`` has the lanes by resource.
    """

    lun: str
    lanes: dict[str, str]
    leases: list[TimelineLease]
    lease_count: int
    events: list[TimelineEvent]
    refusals: int
    overlaps: int
    parts: dict[str, dict[str, str]] = field(default_factory=dict)
    would_refuse: int = 0  # let through by a rule in mode audit; ``refusals`` has none of these


@dataclass(frozen=True, slots=True)
class ClockSkew:
    """The clock of ``node`` is ahead of that of ``of`` by at least so much."""

    node: str
    of: str
    ahead_s: float


@dataclass(slots=True)
class Timeline:
    """The timeline of all LUNs. Times are RFC 3339 in UTC, by the clock of the node that wrote them."""

    since: str
    until: str
    luns: list[LunTimeline] = field(default_factory=list)
    gaps: list[TimelineEvent] = field(default_factory=list)
    clocks: list[ClockSkew] = field(default_factory=list)
    without_log: list[str] = field(default_factory=list)  # holders that appear only in other nodes' logs
    mount_points: dict[str, str] = field(default_factory=dict)  # by resource


#: What a lane is made of. A later one hides an earlier one.
MARKS = {
    " ": "",
    "-": "perhaps held",
    "=": "held",
    ".": "no daemon",
    ":": "held, no daemon",
    "?": "records lost",
    "*": "no gate",
    "/": "quiet time left out",
    "w": "would refuse",
    "x": "refused",
    "T": "takeover",
    "F": "fenced",
    "!": "two nodes",
}
_JSON_GAPS = {".": b"?", "?": b"?", "*": b"#"}  # as they were released
_WITHOUT_DAEMON = bytes.maketrans(b" =", b".:")  # a lease outlasts the daemon, and so does the doubt about its end
_EVENT_MARKS = {"takeover": "T", "fenced": "F", "overlap": "!"}
_RawEvent = tuple[float, str, str, str, str]  # an Event with its time in seconds, and the resource
_Refusals = tuple[str, list[float], str, str]  # node, times, resource, mark


class _LunHistory(NamedTuple):
    """What the lanes of a LUN, or of a part of it, show. All of it lies in the timeline's period."""

    held: list[LeasePeriod]
    refused: list[_Refusals]
    events: list[_RawEvent]

    def nodes(self) -> set[str]:
        return {*(x.node for x in self.held), *(x[0] for x in self.refused if x[1]), *(x[2] for x in self.events)}

    def count(self, mark: str) -> int:
        """Count the refusals of one mark."""
        return sum(len(times) for _, times, _, own in self.refused if own == mark)


def build_timeline(
    sightings: LeaseSightings,
    since_s: float,
    until_s: float,
    wanted: Callable[[str], bool],
    *,
    leases: bool = True,
    outages: OutageTracker | None = None,
    for_json: bool = False,
) -> tuple[Timeline, TimeScale]:
    """Build the timeline of the ``wanted`` LUNs between two times. Return it with the scale of its lanes.

    Times are seconds since 1970, or 0 for as far as the logs go. Without ``leases``, leases are listed only for the
    first LUN. The lanes span the events, but ``for_json`` they divide the whole period evenly.
    """
    since_s, until_s = _time_range(sightings, since_s, until_s)
    stopped = [(x.node, to_seconds(x.time), until_s, STOPPED) for x in sightings.latest.values() if x.kind == "stop"]
    lasting = outages.ongoing(until_s) if outages else stopped
    gaps = sorted(
        (gap for gap in (*sightings.gaps, *lasting) if gap[1] <= until_s and gap[2] >= since_s), key=lambda g: g[1]
    )
    found = Timeline(format_seconds(since_s), format_seconds(until_s))
    found.gaps = [*map(_gap, gaps[-MAX_LISTED:])]
    ahead = dict[tuple[str, str], float]()
    histories = dict(_histories(sightings, since_s, until_s, wanted, ahead))
    if for_json:
        scale = TimeScale([(since_s, until_s)])
    else:
        scale = TimeScale.spanning(_moments(histories.values(), gaps, until_s), since_s, until_s)
    lanes = _Lanes(scale, gaps, for_json=for_json)
    for lun, history in histories.items():
        whole = lanes.by_node(history)
        found.luns.append(
            LunTimeline(
                lun,
                whole,
                leases=[*map(_lease, history.held[-MAX_LISTED:])] if leases or not found.luns else [],
                lease_count=len(history.held),
                events=_listed(history.events),
                refusals=history.count("x"),
                overlaps=sum(each[1] == "overlap" for each in history.events),
                parts=lanes.by_resource(history, whole),
                would_refuse=history.count("w"),
            )
        )
    found.luns.sort(key=lambda each: not each.overlaps)
    shown = {each.lun for each in found.luns}
    found.mount_points = {name: place for name, place in sorted(sightings.mount_points.items()) if _lun(name) in shown}
    found.clocks = [ClockSkew(*pair, round(by_s, 1)) for pair, by_s in sorted(ahead.items())]
    found.without_log = sorted({node for each in found.luns for node in each.lanes} - sightings.latest.keys())
    return found, scale


def _histories(
    sightings: LeaseSightings,
    since_s: float,
    until_s: float,
    wanted: Callable[[str], bool],
    ahead: dict[tuple[str, str], float],
) -> Iterator[tuple[str, _LunHistory]]:
    """Yield each wanted LUN that has something to show in the period. ``ahead`` is as for ``lease_periods``."""
    keys, boots = _keys_by_lun(sightings), boots_by_node(sightings)
    refused, double = _refusals_by_lun(sightings, since_s, until_s), _double_uses(sightings, since_s)
    for lun in filter(wanted, sorted({*keys, *refused, *double})):
        held = lease_periods(sightings, keys[lun], boots, ahead)
        happened = (*double[lun], *_events(sightings, held, since_s), *_fenced_users(sightings, double[lun], boots))
        events = [each for each in happened if since_s <= each[0] <= until_s]
        held = [hold for hold in held if hold.begin_s <= until_s and hold.end_s >= since_s]
        if held or events or any(times for _, times, _, _ in refused[lun]):
            yield lun, _LunHistory(held, refused[lun], events)


def _moments(histories: Iterable[_LunHistory], gaps: list[Gap], until_s: float) -> Iterator[float]:
    """Yield each time at which a lane changes."""
    nodes = set[str]()
    for history in histories:
        nodes |= history.nodes()
        yield from (at_s for hold in history.held for at_s in (hold.begin_s, hold.sure_s, hold.end_s))
        yield from (at_s for _, times, _, _ in history.refused for at_s in times)
        yield from (each[0] for each in history.events)
    for node, from_s, to_s, _ in gaps:
        if node in nodes:
            yield from (from_s, to_s) if to_s < until_s else (from_s,)  # one that lasts has no end to show


def _listed(events: list[_RawEvent]) -> list[TimelineEvent]:
    """List the latest events of each kind, and a fencing once for all parts."""
    latest = sorted(x for kind in _EVENT_MARKS for x in nlargest(MAX_LISTED, (e for e in events if e[1] == kind)))
    listed = [TimelineEvent(format_seconds(x[0]), *x[1:4]) for x in latest]
    return [x for at, x in enumerate(listed) if x.kind != "fenced" or x not in listed[:at]]


def overlap_counts(
    sightings: LeaseSightings, since_s: float, until_s: float, wanted: Callable[[str], bool]
) -> dict[str, int]:
    """Count the overlaps of each LUN that has any.

    It draws no lanes, which takes most of the time of ``build_timeline``.
    """
    since_s, until_s = _time_range(sightings, since_s, until_s)
    keys, double, boots = _keys_by_lun(sightings), _double_uses(sightings, since_s), boots_by_node(sightings)
    found = {}
    for lun in filter(wanted, sorted({*keys, *double})):
        held = lease_periods(sightings, keys[lun], boots, {}) if len({key[1] for key in keys[lun]}) > 1 else []
        events = (*double[lun], *_overlaps(held, since_s))
        if count := sum(since_s <= each[0] <= until_s for each in events):
            found[lun] = count
    return found


def _time_range(sightings: LeaseSightings, since_s: float, until_s: float) -> tuple[float, float]:
    since_s = (
        since_s or min([sightings.first_s, *sightings.boots.values(), until_s or math.inf])
        if sightings.boots or since_s
        else until_s
    )
    until_s = until_s or max(
        [since_s, sightings.last_s, *(to_seconds(line.time) for line in sightings.latest.values())]
    )
    return since_s, until_s


def _keys_by_lun(sightings: LeaseSightings) -> defaultdict[str, list[Key]]:
    found = defaultdict[str, list[Key]](list)
    for key in sightings.spans:
        found[_lun(key[0])].append(key)
    return found


def _lun(resource: str) -> str:
    return resource.partition("/")[0]


def _refusals_by_lun(sightings: LeaseSightings, since_s: float, until_s: float) -> defaultdict[str, list[_Refusals]]:
    found = defaultdict[str, list[_Refusals]](list)
    for mark, stopped in (("w", sightings.would_refuse), ("x", sightings.refusals)):
        for (resource, node), times in stopped.items():
            found[_lun(resource)].append((node, [x for x in times if since_s <= x <= until_s], resource, mark))
    return found


def _double_uses(sightings: LeaseSightings, since_s: float) -> defaultdict[str, list[_RawEvent]]:
    """List by LUN the uses without a lease while another node had it.

    One that lasts at ``since_s`` is reported at that time.
    """
    found = defaultdict[str, list[_RawEvent]](list)
    conflict_ends = {
        (note.node, note.resource): note.at_s for note in sorted(sightings.conflict_ends) if note.at_s < since_s
    }
    for note in sightings.conflicts:
        over = any(conflict_ends.get((note.node, each), 0) >= note.at_s for each in (note.resource, ""))
        found[_lun(note.resource)].append(
            (note.at_s if over else max(note.at_s, since_s), "overlap", note.node, note.text, note.resource)
        )
    for (resource, node, holder), times in sightings.let_through.items():
        text = f"let through in mode audit while {holder} held {resource}"
        found[_lun(resource)] += [(at_s, "overlap", node, text, resource) for at_s in times]
    return found


def _overlaps(held: list[LeasePeriod], since_s: float) -> Iterator[_RawEvent]:
    for one, other in overlaps(held):
        at_s = max(other.begin_s, min(since_s, one.sure_s, other.sure_s))  # it may have begun before what is shown
        yield (
            at_s,
            "overlap",
            other.node,
            f"got {other.resource} {one.sure_s - other.begin_s:.0f} s before {one.node} let go",
            other.resource,
        )


def _events(sightings: LeaseSightings, held: list[LeasePeriod], since_s: float) -> Iterator[_RawEvent]:
    yield from _overlaps(held, since_s)
    fenced = {(hold.boot_id, hold.resource): hold.node for hold in held if hold.ended == LeaseEnd.FENCED}
    for (boot_id, resource), node in fenced.items():
        yield sightings.fenced[boot_id].at_s, "fenced", node, sightings.fenced[boot_id].text, resource
    left: dict[tuple[str, str], LeasePeriod] = {}
    for hold in held:
        for key in [key for key, each in left.items() if excludes(each, hold)] if left else ():
            before = left.pop(key)
            text = f"took {hold.resource} over from {before.node} ({before.ended})"
            if (hold.node, hold.boot_id) not in sightings.boots:  # it may have had an earlier lease that nobody saw
                text += ", perhaps earlier: its own log was not read"
            yield hold.begin_s, "takeover", hold.node, text, hold.resource
        if hold.ended in (LeaseEnd.FENCED, LeaseEnd.LOST, LeaseEnd.REBOOTED, LeaseEnd.STRANDED):
            left[hold.resource, hold.node] = hold
        elif left:
            left.pop((hold.resource, hold.node), None)


def _fenced_users(sightings: LeaseSightings, double: list[_RawEvent], boots: Boots) -> Iterator[_RawEvent]:
    """Yield the fencings of nodes that took part in a double use. Such a node may have had no lease."""
    for at_s, _, node, _, resource in double if sightings.fenced else ():
        at = bisect_right(boots[node], at_s, key=lambda boot: boot[0])
        if at and (note := sightings.fenced.get(boots[node][at - 1][1])):
            yield note.at_s, "fenced", node, note.text, resource


def _gap(gap: tuple[str, float, float, str]) -> TimelineEvent:
    node, from_s, to_s, why = gap
    message = why if isinstance(gap, OngoingGateOutage) else f"{why}: {to_s - from_s:.0f} s"
    return TimelineEvent(format_seconds(from_s), "no-gate" if isinstance(gap, GateOutage) else "gap", node, message)


def _lease(hold: LeasePeriod) -> TimelineLease:
    times = (format_seconds(at_s) if at_s < math.inf else "" for at_s in (hold.begin_s, hold.sure_s, hold.end_s))
    since, certain, until = times
    mode = "" if hold.mode == ANY_MODE else hold.mode or "EX"
    return TimelineLease(hold.resource, hold.node, mode, hold.token, since, certain, until, hold.ended)


def _gap_mark(gap: Gap) -> str:
    return "*" if isinstance(gap, GateOutage) else "?" if isinstance(gap, LostRecords) else "."


class _Lanes:
    """Draws the lanes of a timeline."""

    def __init__(self, scale: TimeScale, gaps: list[Gap], *, for_json: bool) -> None:
        self._scale, self._for_json = scale, for_json
        self._gaps = sorted(gaps, key=lambda gap: [*MARKS].index(_gap_mark(gap)))

    def by_node(self, history: _LunHistory) -> dict[str, str]:
        """Draw a lane for each node, in the order of ``MARKS``."""
        lanes, step = {node: bytearray(b" " * STEPS) for node in sorted(history.nodes())}, self._scale.step
        for hold in history.held:
            if hold.end_s > hold.sure_s:
                self._fill(lanes[hold.node], hold.sure_s, hold.end_s, b"-")
        for hold in history.held:
            self._fill(lanes[hold.node], hold.begin_s, hold.sure_s, b"=")
        for gap in self._gaps:
            if lane := lanes.get(gap[0]):
                if (mark := _gap_mark(gap)) != "." or self._for_json:
                    self._fill(lane, gap[1], gap[2], _JSON_GAPS[mark] if self._for_json else mark.encode())
                else:
                    steps = self._steps(gap[1], gap[2])
                    lane[steps] = lane[steps].translate(_WITHOUT_DAEMON)
        for fold in self._scale.folds():
            for lane in lanes.values():
                lane[fold.start : fold.stop] = b"/" * len(fold)
        for node, times, _, refusal in history.refused:
            for at in set(map(step, times)):
                lanes[node][at] = ord(refusal)
        for kind, event in _EVENT_MARKS.items():
            for at_s, _, node, _, _ in (each for each in history.events if each[1] == kind):
                lanes[node][step(at_s)] = ord(event)
        return {node: lane.decode() for node, lane in lanes.items()}

    def by_resource(self, history: _LunHistory, whole: dict[str, str]) -> dict[str, dict[str, str]]:
        """Draw the lanes of each partition or volume. ``whole`` has those of the LUN."""
        parts = defaultdict[str, _LunHistory](lambda: _LunHistory([], [], []))
        for hold in history.held:
            parts[hold.resource].held.append(hold)
        for refusal in history.refused:
            parts[refusal[2]].refused.append(refusal)
        for event in history.events:
            parts[event[4]].events.append(event)
        if len(parts) == 1:
            return dict.fromkeys(parts, whole)
        names = sorted(parts, key=lambda x: (len(x), x))
        return {name: lanes for name in names if (lanes := self.by_node(parts[name]))}

    def _steps(self, from_s: float, to_s: float) -> slice:
        scale = self._scale
        shown = to_s >= scale.since_s and from_s <= to_s and from_s <= scale.until_s
        return slice(scale.step(from_s), scale.step(to_s) + 1) if shown else slice(0, 0)

    def _fill(self, lane: bytearray, from_s: float, to_s: float, mark: bytes) -> None:
        steps = self._steps(from_s, to_s)
        lane[steps] = mark * (steps.stop - steps.start)
