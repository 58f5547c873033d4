# SPDX-License-Identifier: GPL-2.0-or-later
"""The answers of ``enforcer.audit.history`` in words: first the answer, then what it rests on, then what to type."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from shlex import quote
from typing import TYPE_CHECKING

from enforcer.audit.history.fencings import FENCED, Fencing
from enforcer.audit.history.holds import LeaseEnd
from enforcer.audit.history.timeline import MARKS
from enforcer.audit.sentence import localize_times
from enforcer.cli.viewer.columns import short_boot_ids
from enforcer.cli.viewer.page_model import Block, Grid, IndexTable, Lanes, Legend, Paragraph, counted, format_time
from enforcer.cli.viewer.ticks import axis_ends, axis_ticks
from enforcer.cli.views.record_text import milliseconds
from enforcer.frontend import advice

if TYPE_CHECKING:
    from enforcer.audit.history.readiness import RuleReadiness
    from enforcer.audit.history.replay import ReplayResult
    from enforcer.audit.history.scan import ScanScope
    from enforcer.audit.history.summary import LogSummary
    from enforcer.audit.history.time_scale import TimeScale
    from enforcer.audit.history.timeline import LunTimeline, Timeline, TimelineEvent, TimelineLease
    from enforcer.cli.planning.objections import Objections

_MAX_ROWS = 10  # rows of a table; --json has all
_MAX_LUNS = 50  # of a timeline; those with an overlap come first
_MAX_LUNS_ON_PAGE = 1000
_FULL_TIME_FORMAT = "%Y-%m-%d %H:%M:%S"
DEFAULTS = ("implicit", "multi_attached", "unknown", "on_deadline")
#: Each kind of ``ALARMS`` in words, for one and for several. The gravest comes first.
_ALARM_WORDS = {
    "conflict": ("report of a disk in use on two nodes", "reports of a disk in use on two nodes"),
    "alarm": ("warning of possible damage", "warnings of possible damage"),
    "fence-failed": ("failed fencing", "failed fencings"),
    "fence-unproven": ("unproven fencing", "unproven fencings"),
    "cut": ("self-fencing by a cut", "self-fencings by a cut"),
    "lease-lost": ("lost named lease", "lost named leases"),
    FENCED: ("fencing", "fencings"),
    "fence-run": ("run of a fence agent", "runs of a fence agent"),
    "detach": ("time that the gate was switched off", "times that the gate was switched off"),
    "off": ("switch-off with no gate loaded", "switch-offs with no gate loaded"),
    "gap": ("gap in the log", "gaps in the log"),
}


def scope_blocks(scope: ScanScope, notes: Sequence[str]) -> Iterator[Block]:
    """Describe what was read, and what could not be."""
    if scope.records:
        nodes = ", ".join(scope.nodes) if len(scope.nodes) <= 4 else counted(len(scope.nodes), "node")
        times = f"{format_time(scope.first, _FULL_TIME_FORMAT)} to {format_time(scope.last, _FULL_TIME_FORMAT + ' %Z')}"
        yield Paragraph(f"{counted(scope.records, 'record')} of {nodes}, {times}", "quiet", nodes=scope.nodes)
    counts = (scope.lost, "lost record"), (scope.damaged, "damaged line")
    if missing := [counted(count, what) for count, what in counts if count]:
        yield Paragraph(f"Missing: {', '.join(missing)}.", "warning")
    yield from (Paragraph(note, "warning") for note in notes)


def _mount_point_labels(mount_points: Mapping[str, str] | None) -> dict[str, str]:
    """Map each resource and each LUN to its mount points in brackets."""
    by_lun: dict[str, dict[str, None]] = {}
    for resource, place in sorted((mount_points or {}).items()):
        for name in {resource, resource.partition("/")[0]}:
            by_lun.setdefault(name, {})[place] = None
    return {name: f" ({', '.join([*some][:2])}{', ...' * (len(some) > 2)})" for name, some in by_lun.items()}


def summary_blocks(
    found: LogSummary,
    fencings: Sequence[Fencing],
    *,
    double: Sequence[str] = (),
    mount_points: Mapping[str, str] | None = None,
    complete: bool = True,
) -> Iterator[Block]:
    """Yield the summary of what was stopped.

    ``double`` has the LUNs that two nodes had at once. ``complete`` means that all records were read.
    """
    (permit, refuse, would), places = found.effects.values(), _mount_point_labels(mount_points)
    yield Paragraph("What was stopped", "title")
    for lun in double[:_MAX_ROWS]:
        yield Paragraph(f"!! TWO NODES AT ONCE on {lun}{places.get(lun, '')}", "bad")
    yield from _and_more(len(double) - _MAX_ROWS)
    yield Paragraph(
        f"{refuse:,} refused, {would:,} would have been, {permit:,} permitted.",
        "warning" if refuse or would or not complete else "good",
    )
    if not complete:
        yield Paragraph("Cannot tell whether that is all: records are missing.", "warning")
    if found.alarms:
        yield from _alarm_blocks(found, fencings)
    for group, counts in found.stopped.items():
        if top := counts[:_MAX_ROWS]:
            beside = places if group == "lun" else {}
            rows = [(x.name + beside.get(x.name, ""), x.refused, x.would_refuse, format_time(x.last)) for x in top]
            name = "LUN" if group == "lun" else group
            bars = [x.refused + x.would_refuse for x in top]
            yield Grid((name, "refused", "would", "last"), rows, bars, would=[x.would_refuse for x in top])
            yield from _and_more(len(counts) - len(top))
    if found.stages:
        took: list[Sequence[str | int]] = [
            (x.stage, x.count, *(milliseconds(min(us, 1 << 63)) for us in (x.p50_us, x.p99_us))) for x in found.stages
        ]
        yield Grid(("stage", "verdicts", "p50 ms", "p99 ms"), took)
    if commands := list(_next_commands(found, double=bool(double))):
        yield Paragraph("What to run next", "heading")
        yield from (Paragraph(command, "code") for command in commands)


def _alarm_blocks(found: LogSummary, fencings: Sequence[Fencing]) -> Iterator[Block]:
    """Count the alarms and list the latest. A fencing counts once, however many nodes have recorded it."""
    counts = found.alarms | {FENCED: len(fencings)}
    said = [counted(counts[kind], *words) for kind, words in _ALARM_WORDS.items() if counts.get(kind)]
    yield Paragraph(f"!! Alarms: {', '.join(said)}.", "bad")
    notes = [(x.kind == "conflict", x.time, x.node, x.reason) for x in found.latest_alarms if x.kind != FENCED]
    worst = sorted([*notes, *((False, *each) for each in fencings)])[-_MAX_ROWS:]
    rows = [(format_time(time), node, short_boot_ids(reason)) for _, time, node, reason in worst]
    yield Grid(("time", "logged by", "alarm"), rows, prose=True)


def _next_commands(found: LogSummary, *, double: bool) -> Iterator[str]:
    if double or found.alarms or found.stopped["holder"]:
        yield "enforcer audit timeline"
    for worst in found.stopped["lun"][:1]:
        yield f"enforcer explain {quote(worst.event)}   # on {worst.node}"
    yield from [f"enforcer audit ready {quote(x.name)}" for x in found.stopped["rule"] if x.would_refuse][:3]


def _and_more(count: int, where: str = "--json has all") -> Iterator[Block]:
    if count > 0:
        yield Paragraph(f"and {count:,} more; {where}", "quiet")


def timeline_blocks(
    found: Timeline,
    scale: TimeScale,
    *,
    leases: bool,
    complete: bool = True,
    page: bool = False,
    volumes: Mapping[str, str] | None = None,
) -> Iterator[Block]:
    """Yield the timeline of the leases and their holders.

    With ``leases`` they are listed, too. ``complete`` means that all records were read. ``page`` is for an HTML page,
    which has more space. ``volumes`` has names for resources, in the place of their UUIDs.
    """
    places = _mount_point_labels(found.mount_points)
    yield Paragraph("Who held what", "title")
    if double := sum(bool(each.overlaps) for each in found.luns):
        yield Paragraph(
            f"!! TWO NODES AT ONCE on {counted(double, 'LUN')}. If both wrote, check the filesystem.", "bad"
        )
    elif not complete:
        yield Paragraph("Cannot tell whether two nodes overlapped: records are missing.", "warning")
    elif found.luns:
        yield Paragraph("No two nodes overlapped, according to these logs.", "good")
    else:
        yield Paragraph("These logs show no such lease in this period.")
    for clock in found.clocks:
        ahead = f"The clock of {clock.node} is at least {clock.ahead_s:.0f} s ahead of that of {clock.of}"
        yield Paragraph(f"{ahead}, or both held a lease at once. Each time is by its node's own clock.", "warning")
    if found.without_log:
        yield Paragraph(f"Not read: the log of {', '.join(found.without_log)}. Add --file or --cluster.", "warning")
    shown = found.luns[: _MAX_LUNS_ON_PAGE if page else _MAX_LUNS]
    if page and len(shown) > 1:
        rows = [(x.lun + places.get(x.lun, ""), x.lease_count, x.refusals, x.would_refuse, x.overlaps) for x in shown]
        yield IndexTable(("LUN", "leases", "refused", "would refuse", "two nodes"), rows)
    if shown:
        yield Legend()
    since, until = axis_ends(scale)
    ticks = axis_ticks(scale)
    for row, each in enumerate(shown):
        counts = f"{counted(each.lease_count, 'lease')}, {counted(each.refusals, 'refusal')}"
        would = f", {counted(each.would_refuse, 'would-be refusal')}" if each.would_refuse else ""
        yield Paragraph(f"{each.lun}{places.get(each.lun, '')}: {counts}{would}", "heading", row)
        yield Lanes(_lanes(each, volumes or {}), since, until, ticks, folded=len(scale.stretches) > 1)
        yield from _lun_blocks(each, volumes or {}, leases=leases)
    yield from _and_more(len(found.luns) - len(shown), "name a LUN or a mask to see them")
    if found.gaps:
        yield Paragraph("Gaps", "heading")
        worst = sorted(found.gaps, key=lambda each: each.kind == "no-gate")[-_MAX_ROWS:]
        yield _event_table(sorted(worst, key=lambda each: each.time))
        yield from _and_more(len(found.gaps) - _MAX_ROWS, "--until shows earlier ones")


def _part_name(resource: str, volumes: Mapping[str, str]) -> str:
    return volumes.get(resource) or resource.partition("/")[2] or "all"


def _lanes(lun: LunTimeline, volumes: Mapping[str, str]) -> Mapping[str, str]:
    """Return one lane for each node, or for each partition and node."""
    if set(lun.parts) <= {lun.lun}:
        return lun.lanes
    found: dict[str, str] = {}
    graver = partial(max, key="".join(MARKS).index)
    for resource, lanes in lun.parts.items():
        for node, lane in lanes.items():
            name = f"{_part_name(resource, volumes)} {node}"
            found[name] = "".join(map(graver, found[name], lane)) if name in found else lane
    return found


def _lun_blocks(lun: LunTimeline, volumes: Mapping[str, str], *, leases: bool) -> Iterator[Block]:
    if leases and lun.leases:
        rows = [
            (x.node, _part_name(x.resource, volumes), x.token, format_time(x.since), _describe_end(x))
            for x in lun.leases
        ]
        yield Grid(("holder", "part", "token", "from", "to"), rows, prose=True)
        yield from _and_more(lun.lease_count - len(rows), "--until shows earlier ones")
    if events := [each for each in lun.events if each.kind != "fenced"]:  # a fencing is listed once for all LUNs
        worst = sorted(events, key=lambda each: each.kind == "overlap")[-_MAX_ROWS:]
        yield _event_table(sorted(worst, key=lambda each: each.time))
        yield from _and_more(len(events) - _MAX_ROWS, "--until shows earlier ones")


def _describe_end(lease: TimelineLease) -> str:
    if lease.ended in (LeaseEnd.NOT_RECORDED, LeaseEnd.UNMOUNTED, LeaseEnd.STRANDED):
        how = "no end recorded" if lease.ended == LeaseEnd.NOT_RECORDED else lease.ended
        return f"{format_time(lease.certain)} or later ({how})"
    return f"{format_time(lease.until)} ({lease.ended})"


def _event_table(events: Sequence[TimelineEvent]) -> Grid:
    rows = [(format_time(x.time), x.node, f"OVERLAP: {x.text}" if x.kind == "overlap" else x.text) for x in events]
    return Grid(("time", "node", "what happened"), rows, prose=True)


def readiness_blocks(
    found: RuleReadiness,
    mount_points: Mapping[str, str] | None = None,
    against: Objections | None = None,
    *,
    enforces_here: bool = False,
) -> Iterator[Block]:
    """Yield the view that shows if a rule can enforce."""
    requests, places = counted(found.decided, "request"), _mount_point_labels(mount_points)
    yield Paragraph(f"Can {found.rule} enforce?", "title")
    objected = against.found if against else ()
    for each in objected:
        yield Paragraph(f"No: {each.sentence}.", "warning")
        yield Paragraph(f"What to do: {each.remedy}.")
    yield from (Paragraph(f"In doubt: {warning}.", "warning") for warning in (against.warnings if against else ()))
    if objected and not found.cases:
        return
    if found.cases:
        yield Paragraph(
            f"Not yet: it would have refused {sum(x.count for x in found.cases):,} of {requests}.", "warning"
        )
    elif not found.ready:
        yield Paragraph("Cannot tell: records are missing. Get all logs, or begin after a gap with --since.", "warning")
        return
    elif found.refused:
        yield Paragraph(f"It enforces already: it has refused {found.refused:,} of {requests}.", "good")
        return
    else:
        yield Paragraph(f"Yes, by these records: it would have refused none of {requests}.", "good")
    for case in found.cases:
        caller = f"{case.program} ({case.unit})" if case.unit else case.program
        subject = case.subject + places.get(case.subject, "")
        yield Paragraph(f"{case.count:,} x {case.kind} of {subject} by {caller} on {case.node}", "heading")
        yield Paragraph(f"Last at {format_time(case.last)}, {case.event}: {localize_times(case.reason)}")
        for line in advice.split_with_warnings(f"To let it pass: {case.change}"):
            yield Paragraph(line, "code", warned=True) if advice.offers_confirm(line) else Paragraph(line)
        yield from (Paragraph(line, "code") for line in case.exception.split("\n") if line)
    if objected:
        return
    if enforces_here:
        yield Paragraph("It enforces on this node already. For the others: enforcer status --cluster", "good")
        return
    yield Paragraph("If all of these are meant to fail, on each node" if found.cases else "On each node", "heading")
    if found.rule in DEFAULTS:
        yield Paragraph(f"Remove {found.rule} from [defaults] in your policy, and reload it.")
    else:
        yield Paragraph(f"enforcer policy promote {quote(found.rule)}", "code")


def replay_blocks(found: ReplayResult, *, complete: bool = True) -> Iterator[Block]:
    """Describe what another policy would change. ``complete`` means that all records were read."""
    changed, requests = sum(each.count for each in found.changes), counted(found.judged, "request")
    if changed:
        yield Paragraph(f"{changed:,} of {requests} would get another verdict.", "warning")
    elif not found.judged:
        yield Paragraph("Cannot tell what would change: no request was judged.", "warning")
    elif not complete:
        yield Paragraph(f"Cannot tell: nothing would change for {requests}, but records are missing.", "warning")
    else:
        yield Paragraph(f"Nothing would change for {requests}.", "good")
    transitions = dict[tuple[str, ...], list[tuple[str | int, ...]]]()
    for x in found.changes:
        row = (x.count, x.kind, x.subject, x.program, x.event)
        transitions.setdefault((x.before, x.rule_before, x.after, x.rule_after), []).append(row)
    for transition, rows in transitions.items():
        yield Paragraph("{} ({}) becomes {} ({})".format(*(word or "no rule" for word in transition)), "heading")
        yield Grid(("times", "kind", "of", "program", "last"), rows)
    if found.older:
        yield Paragraph(
            f"Judged by four names of the disk at most, as older versions wrote them: {found.older:,}.", "quiet"
        )
    if found.unjudged:
        yield Paragraph(f"Not judged, because the record lacks details: {found.unjudged:,}.", "warning")
