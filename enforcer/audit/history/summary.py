# SPDX-License-Identifier: GPL-2.0-or-later
"""Summarize logs: what was refused, how often, and how long verdicts took."""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from dataclasses import dataclass
from itertools import repeat

from enforcer.audit.history.fencings import FENCED, FencingCollector
from enforcer.audit.history.notes import reason_of
from enforcer.audit.history.scan import REFUSING_EFFECTS
from enforcer.audit.read.line import Line
from enforcer.audit.read.view import ALARMS

GROUPS = ("lun", "rule", "program", "holder")
_MAX_LATEST_ALARMS = 20  # alarms
_EXACT_US = 10_000  # longer times are kept in whole milliseconds, so that there are few different ones


@dataclass(slots=True)
class RefusalCount:
    """The number of refused requests with one thing in common, and the last of them."""

    name: str
    refused: int = 0
    would_refuse: int = 0
    last: str = ""
    event: str = ""
    node: str = ""


@dataclass(frozen=True, slots=True)
class StageLatency:
    """The latency of one stage of the verdicts; percentiles by the nearest rank."""

    stage: str
    count: int
    p50_us: int
    p99_us: int


@dataclass(frozen=True, slots=True)
class AlarmNote:
    """A note of one of the kinds in ``ALARMS``."""

    time: str
    node: str
    kind: str
    reason: str


@dataclass(frozen=True, slots=True)
class LogSummary:
    """The summary of some logs.

    ``stopped``: for each of ``GROUPS``, the most frequent first. ``latest_alarms``: of each kind.
    """

    effects: dict[str, int]
    stopped: dict[str, list[RefusalCount]]
    stages: list[StageLatency]
    alarms: dict[str, int]
    latest_alarms: list[AlarmNote]


class SummaryCollector:
    """Builds a summary from the records of any number of logs."""

    def __init__(self) -> None:
        self._effects, self._alarms = Counter[str](), Counter[str]()
        self._cases = Counter[tuple[str, ...]]()
        self._last: dict[tuple[str, ...], tuple[str, str, str]] = {}
        self._latencies = defaultdict[str, Counter[int]](Counter)
        self._latest = defaultdict[tuple[str, str], deque[AlarmNote]](lambda: deque(maxlen=_MAX_LATEST_ALARMS))
        self.fencings = FencingCollector()

    def add(self, lines: list[Line]) -> None:
        """Add a batch of records."""
        self._effects.update([line.effect for line in lines])
        took = [line.latency_us for line in lines if line.latency_us.get("total")]
        for stage in set[str]().union(*took):
            times = map(dict.get, took, repeat(stage))
            self._latencies[stage].update(
                [us if us < _EXACT_US else (us + 500) // 1000 * 1000 for us in times if us is not None]
            )
        for line in lines:
            if line.effect in REFUSING_EFFECTS:
                holder = line.holder.node if line.holder else ""
                key = line.subject.partition("/")[0] if line.device and line.device.resources else line.subject
                case = (key, line.rule or line.default, line.caller.comm, holder, line.effect)
                self._cases[case] += 1
                if line.time >= self._last.get(case, ("",))[0]:
                    self._last[case] = (line.time, line.id, line.node)
            elif line.kind in ALARMS:
                self._alarms[line.kind] += 1
                self._latest[line.node, line.kind].append(AlarmNote(line.time, line.node, line.kind, reason_of(line)))
                if line.kind == FENCED:
                    self.fencings.add(line)

    def result(self) -> LogSummary:
        """Return the summary of all records so far."""
        stages = [
            StageLatency(name, took.total(), _percentile(took, 50), _percentile(took, 99))
            for name, took in self._latencies.items()
        ]
        return LogSummary(
            {effect: self._effects[effect] for effect in ("permit", *REFUSING_EFFECTS)},
            {group: self._counts_by(at) for at, group in enumerate(GROUPS)},
            sorted(stages, key=lambda each: (each.stage == "total", each.stage)),
            dict(self._alarms),
            sorted((each for some in self._latest.values() for each in some), key=lambda each: each.time),
        )

    def _counts_by(self, at: int) -> list[RefusalCount]:
        found: dict[str, RefusalCount] = {}
        for case, times in self._cases.items():
            if name := case[at]:
                count = found.setdefault(name, RefusalCount(name))
                count.refused += times if case[-1] == "refuse" else 0
                count.would_refuse += times if case[-1] == "would-refuse" else 0
                count.last, count.event, count.node = max((count.last, count.event, count.node), self._last[case])
        return sorted(found.values(), key=lambda each: (-each.refused - each.would_refuse, each.name))


def _percentile(took: Counter[int], percent: int) -> int:
    left = math.ceil(took.total() * percent / 100)
    for us in sorted(took):
        if (left := left - took[us]) <= 0:
            return us
    return 0
