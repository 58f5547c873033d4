# SPDX-License-Identifier: GPL-2.0-or-later
"""The answers of ``enforcer.audit.history`` in words: first the answer, then what it rests on, then what to type."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from shlex import quote
from typing import TYPE_CHECKING

from enforcer.audit.history.holds import LeaseEnd
from enforcer.audit.history.scan import seconds
from enforcer.audit.history.timeline import MARKS
from enforcer.audit.sentence import in_zone
from enforcer.cli.viewer.page import Block, Grid, Index, Lanes, Legend, Words, counted, moment
from enforcer.cli.viewer.ticks import ticks
from enforcer.cli.views.words import milliseconds
from enforcer.frontend import advice

if TYPE_CHECKING:
    from enforcer.audit.history.readiness import Readiness
    from enforcer.audit.history.replay import Replay
    from enforcer.audit.history.scan import Scope
    from enforcer.audit.history.summary import Summary
    from enforcer.audit.history.timeline import Event, Lease, Lun, Timeline
    from enforcer.cli.planning.objections import Objections

_TOP = 10  # rows of a table; --json has all
_LUNS = 50  # of a timeline; those with an overlap come first
_LUNS_ON_A_PAGE = 1000
_WHOLE = "%Y-%m-%d %H:%M:%S"
DEFAULTS = ("implicit", "multi_attached", "unknown", "on_deadline")


def of_scope(scope: Scope, notes: Sequence[str]) -> Iterator[Block]:
    """What was read, and what could not be."""
    if scope.records:
        nodes = ", ".join(scope.nodes) if len(scope.nodes) <= 4 else counted(len(scope.nodes), "node")
        times = f"{moment(scope.first, _WHOLE)} to {moment(scope.last, _WHOLE + ' %Z')}"
        yield Words(f"{counted(scope.records, 'record')} of {nodes}, {times}", "quiet")
    counts = (scope.lost, "lost record"), (scope.damaged, "damaged line")
    if missing := [counted(count, what) for count, what in counts if count]:
        yield Words(f"Missing: {', '.join(missing)}.", "warning")
    yield from (Words(note, "warning") for note in notes)


def _places(mount_points: Mapping[str, str] | None) -> dict[str, str]:
    """For each resource and each LUN, its mount points in brackets."""
    by_lun: dict[str, dict[str, None]] = {}
    for resource, place in sorted((mount_points or {}).items()):
        for name in {resource, resource.partition("/")[0]}:
            by_lun.setdefault(name, {})[place] = None
    return {name: f" ({', '.join([*some][:2])}{', ...' * (len(some) > 2)})" for name, some in by_lun.items()}


def of_summary(
    found: Summary, *, double: Sequence[str] = (), mount_points: Mapping[str, str] | None = None, complete: bool = True
) -> Iterator[Block]:
    """What was stopped. ``double``: LUNs that two nodes had at once. ``complete``: all records were read."""
    (permit, refuse, would), places = found.effects.values(), _places(mount_points)
    yield Words("What was stopped", "title")
    for lun in double[:_TOP]:
        yield Words(f"!! TWO NODES AT ONCE on {lun}{places.get(lun, '')}", "bad")
    yield from _more(len(double) - _TOP)
    yield Words(
        f"{refuse:,} refused, {would:,} would have been, {permit:,} permitted.",
        "warning" if refuse or would or not complete else "good",
    )
    if not complete:
        yield Words("Cannot tell whether that is all: records are missing.", "warning")
    if found.alarms:
        yield Words("!! " + ", ".join(f"{kind}: {times:,}" for kind, times in sorted(found.alarms.items())), "bad")
        worst = sorted(found.latest_alarms, key=lambda each: each.kind == "conflict")[-_TOP:]
        yield Grid(("time", "node", "alarm"), [(moment(x.time), x.node, x.reason) for x in worst], prose=True)
    for group, counts in found.stopped.items():
        if top := counts[:_TOP]:
            beside = places if group == "lun" else {}
            rows = [(x.name + beside.get(x.name, ""), x.refused, x.would_refuse, moment(x.last)) for x in top]
            name = "LUN" if group == "lun" else group
            bars = [x.refused + x.would_refuse for x in top]
            yield Grid((name, "refused", "would", "last"), rows, bars, would=[x.would_refuse for x in top])
            yield from _more(len(counts) - len(top))
    if found.stages:
        took: list[Sequence[str | int]] = [
            (x.stage, x.count, *(milliseconds(min(us, 1 << 63)) for us in (x.p50_us, x.p99_us))) for x in found.stages
        ]
        yield Grid(("stage", "verdicts", "p50 ms", "p99 ms"), took)
    if commands := list(_next(found, double=bool(double))):
        yield Words("What to run next", "heading")
        yield from (Words(command, "code") for command in commands)


def _next(found: Summary, *, double: bool) -> Iterator[str]:
    if double or found.alarms or found.stopped["holder"]:
        yield "enforcer audit timeline"
    for worst in found.stopped["lun"][:1]:
        yield f"enforcer explain {quote(worst.event)}   # on {worst.node}"
    yield from [f"enforcer audit ready {quote(x.name)}" for x in found.stopped["rule"] if x.would_refuse][:3]


def _more(count: int, where: str = "--json has all") -> Iterator[Block]:
    if count > 0:
        yield Words(f"and {count:,} more; {where}", "quiet")


def of_timeline(
    found: Timeline,
    *,
    leases: bool,
    complete: bool = True,
    page: bool = False,
    volumes: Mapping[str, str] | None = None,
) -> Iterator[Block]:
    """Who held what. ``leases``: list them, too. ``complete``: all records were read. ``page``: it has more room.

    ``volumes`` has names for resources, in the place of their UUIDs.
    """
    places = _places(found.mount_points)
    yield Words("Who held what", "title")
    if double := sum(bool(each.overlaps) for each in found.luns):
        yield Words(f"!! TWO NODES AT ONCE on {counted(double, 'LUN')}. If both wrote, check the filesystem.", "bad")
    elif not complete:
        yield Words("Cannot tell whether two nodes overlapped: records are missing.", "warning")
    elif found.luns:
        yield Words("No two nodes overlapped, according to these logs.", "good")
    else:
        yield Words("These logs show no such lease in this period.")
    for clock in found.clocks:
        ahead = f"The clock of {clock.node} is at least {clock.ahead_s:.0f} s ahead of that of {clock.of}"
        yield Words(f"{ahead}, or both held a lease at once. Each time is by its node's own clock.", "warning")
    if found.without_log:
        yield Words(f"Not read: the log of {', '.join(found.without_log)}. Add --file or --cluster.", "warning")
    shown = found.luns[: _LUNS_ON_A_PAGE if page else _LUNS]
    if page and len(shown) > 1:
        rows = [(x.lun + places.get(x.lun, ""), x.lease_count, x.refusals, x.would_refuse, x.overlaps) for x in shown]
        yield Index(("LUN", "leases", "refused", "would", "two nodes"), rows)
    if shown:
        yield Legend()
    axis = ticks(seconds(found.since), seconds(found.until))
    for row, each in enumerate(shown):
        counts = f"{counted(each.lease_count, 'lease')}, {counted(each.refusals, 'refusal')}"
        would = f", {counted(each.would_refuse, 'would-be refusal')}" if each.would_refuse else ""
        yield Words(f"{each.lun}{places.get(each.lun, '')}: {counts}{would}", "heading", row)
        yield Lanes(_lanes(each, volumes or {}), moment(found.since), moment(found.until), axis)
        yield from _of_lun(each, volumes or {}, leases=leases)
    yield from _more(len(found.luns) - len(shown), "name a LUN or a mask to see them")
    if found.gaps:
        yield Words("Gaps", "heading")
        worst = sorted(found.gaps, key=lambda each: each.kind == "no-gate")[-_TOP:]
        yield _events(sorted(worst, key=lambda each: each.time))
        yield from _more(len(found.gaps) - _TOP, "--until shows earlier ones")


def _part(resource: str, volumes: Mapping[str, str]) -> str:
    return volumes.get(resource) or resource.partition("/")[2] or "all"


def _lanes(lun: Lun, volumes: Mapping[str, str]) -> Mapping[str, str]:
    """One lane for each node, or for each partition and node."""
    if set(lun.parts) <= {lun.lun}:
        return lun.lanes
    found: dict[str, str] = {}
    graver = partial(max, key="".join(MARKS).index)
    for resource, lanes in lun.parts.items():
        for node, lane in lanes.items():
            name = f"{_part(resource, volumes)} {node}"
            found[name] = "".join(map(graver, found[name], lane)) if name in found else lane
    return found


def _of_lun(lun: Lun, volumes: Mapping[str, str], *, leases: bool) -> Iterator[Block]:
    if leases and lun.leases:
        rows = [(x.node, _part(x.resource, volumes), x.token, moment(x.since), _end(x)) for x in lun.leases]
        yield Grid(("holder", "part", "token", "from", "to"), rows, prose=True)
        yield from _more(lun.lease_count - len(rows), "--until shows earlier ones")
    if lun.events:
        worst = sorted(lun.events, key=lambda each: each.kind == "overlap")[-_TOP:]
        yield _events(sorted(worst, key=lambda each: each.time))
        yield from _more(len(lun.events) - _TOP, "--until shows earlier ones")


def _end(lease: Lease) -> str:
    if lease.ended in (LeaseEnd.NOT_RECORDED, LeaseEnd.UNMOUNTED, LeaseEnd.STRANDED):
        how = "no end recorded" if lease.ended == LeaseEnd.NOT_RECORDED else lease.ended
        return f"{moment(lease.certain)} or later ({how})"
    return f"{moment(lease.until)} ({lease.ended})"


def _events(events: Sequence[Event]) -> Grid:
    rows = [(moment(x.time), x.node, f"OVERLAP: {x.text}" if x.kind == "overlap" else x.text) for x in events]
    return Grid(("time", "node", "what happened"), rows, prose=True)


def of_readiness(
    found: Readiness,
    mount_points: Mapping[str, str] | None = None,
    against: Objections | None = None,
    *,
    enforces_here: bool = False,
) -> Iterator[Block]:
    """Whether a rule can enforce."""
    requests, places = counted(found.decided, "request"), _places(mount_points)
    yield Words(f"Can {found.rule} enforce?", "title")
    objected = against.found if against else ()
    for each in objected:
        yield Words(f"No: {each.sentence}.", "warning")
        yield Words(f"What to do: {each.remedy}.")
    yield from (Words(f"In doubt: {doubt}.", "warning") for doubt in (against.doubts if against else ()))
    if objected and not found.cases:
        return
    if found.cases:
        yield Words(f"Not yet: it would have refused {sum(x.count for x in found.cases):,} of {requests}.", "warning")
    elif not found.ready:
        yield Words("Cannot tell: records are missing. Get all logs, or begin after a gap with --since.", "warning")
        return
    elif found.refused:
        yield Words(f"It enforces already: it has refused {found.refused:,} of {requests}.", "good")
        return
    else:
        yield Words(f"Yes, by these records: it would have refused none of {requests}.", "good")
    for case in found.cases:
        who = f"{case.program} ({case.unit})" if case.unit else case.program
        subject = case.subject + places.get(case.subject, "")
        yield Words(f"{case.count:,} x {case.kind} of {subject} by {who} on {case.node}", "heading")
        yield Words(f"Last at {moment(case.last)}, {case.event}: {in_zone(case.reason)}")
        for line in advice.lines(f"To let it pass: {case.change}"):
            yield Words(line, "code", warned=True) if advice.offers_confirm(line) else Words(line)
        yield from (Words(line, "code") for line in case.exception.split("\n") if line)
    if objected:
        return
    if enforces_here:
        yield Words("It enforces on this node already. For the others: enforcer status --cluster", "good")
        return
    yield Words("If all of these are meant to fail, on each node" if found.cases else "On each node", "heading")
    if found.rule in DEFAULTS:
        yield Words(f"Remove {found.rule} from [defaults] in your policy, and reload it.")
    else:
        yield Words(f"enforcer policy promote {quote(found.rule)}", "code")


def of_replay(found: Replay, *, complete: bool = True) -> Iterator[Block]:
    """What another policy would change. ``complete``: all records were read."""
    changed, requests = sum(each.count for each in found.changes), counted(found.judged, "request")
    if changed:
        yield Words(f"{changed:,} of {requests} would get another verdict.", "warning")
    elif not found.judged:
        yield Words("Cannot tell what would change: no request was judged.", "warning")
    elif not complete:
        yield Words(f"Cannot tell: nothing would change for {requests}, but records are missing.", "warning")
    else:
        yield Words(f"Nothing would change for {requests}.", "good")
    ways = dict[tuple[str, ...], list[tuple[str | int, ...]]]()
    for x in found.changes:
        row = (x.count, x.kind, x.subject, x.program, x.event)
        ways.setdefault((x.before, x.rule_before, x.after, x.rule_after), []).append(row)
    for way, rows in ways.items():
        yield Words("{} ({}) becomes {} ({})".format(*(word or "no rule" for word in way)), "heading")
        yield Grid(("times", "kind", "of", "program", "last"), rows)
    if found.older:
        yield Words(
            f"Judged by four names of the disk at most, as older versions wrote them: {found.older:,}.", "quiet"
        )
    if found.unjudged:
        yield Words(f"Not judged, because the record lacks details: {found.unjudged:,}.", "warning")
