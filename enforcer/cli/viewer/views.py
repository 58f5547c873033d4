# SPDX-License-Identifier: GPL-2.0-or-later
"""The views ``audit summary|timeline|ready`` and ``--html``, from one pass through the logs."""

from __future__ import annotations

import contextlib
import gc
import os
from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field, make_dataclass, replace
from datetime import datetime
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.audit.history.activity import ActivityCollector
from enforcer.audit.history.notes import NotedLine
from enforcer.audit.history.outages import OutageTracker
from enforcer.audit.history.readiness import ReadinessCollector, RuleReadiness
from enforcer.audit.history.scan import LATEST_S, ScanScope, count_missing, filter_batches
from enforcer.audit.history.sightings import LeaseSightings
from enforcer.audit.history.summary import SummaryCollector
from enforcer.audit.history.time_scale import TimeScale
from enforcer.audit.history.timeline import Timeline, build_timeline, overlap_counts
from enforcer.audit.read import reader
from enforcer.audit.read.decoding import decoder
from enforcer.audit.read.line import Line
from enforcer.audit.read.log_reader import LogReader
from enforcer.audit.read.record_filter import RecordFilter
from enforcer.audit.read.unread import UnreadRange, exit_status
from enforcer.cli.viewer import log_selection, view_blocks
from enforcer.cli.viewer.listings import LatestRecords, activity_blocks, fencing_blocks
from enforcer.cli.viewer.log_selection import SelectedLogs
from enforcer.cli.viewer.page_model import Block, Paragraph
from enforcer.cli.viewer.pager import paged
from enforcer.frontend.output import Output
from enforcer.util.argparser import did_you_mean
from enforcer.util.errors import EnforcerError, Exit, UsageError

if TYPE_CHECKING:
    from enforcer.cli.planning.objections import Objections

#: No view shows these.
_FILTER_ONLY_KEYS = ("caller.pid", "caller.tid", "caller.uid", "caller.exe", "caller.cgroup", "device.aliases")


@dataclass(slots=True)
class _LogScan:
    """The result of one pass through the logs."""

    seen: LeaseSightings
    outages: OutageTracker
    activity: ActivityCollector
    scope: ScanScope = field(default_factory=ScanScope)
    summary: SummaryCollector = field(default_factory=SummaryCollector)
    trials: ReadinessCollector = field(default_factory=ReadinessCollector)
    latest: LatestRecords = field(default_factory=LatestRecords)


@contextlib.contextmanager
def _gc_disabled() -> Iterator[None]:
    """Disable the garbage collector: a view makes millions of objects, and next to no cycles."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def run(options: Namespace, output: Output) -> int:
    """Show the named view, or all views if none is named. Raises EnforcerError."""
    views, names = options.view[:1] or ("summary", "timeline", "ready"), options.view[1:]
    # A lease may be older than the time that is asked about, so a timeline needs the whole log.
    asked, (_, until) = log_selection.record_filter(options), log_selection.time_range(options)
    with (
        log_selection.open_logs(options, None if "timeline" in views else asked.since) as logs,
        log_selection.resolved_filter(options, logs, asked) as wanted,
    ):
        scan = _scan_logs(options, logs, views, wanted)
        unread = logs.unread(wanted.since, until)
        if "ready" in views and wanted.since is None:
            begun = logs.reading.first_seqs().items()
            logs.notes += [
                f"The log of {node} begins with record {seq:,}; older ones are not here." for node, seq in begun
            ]
        blocks = list(view_blocks.scope_blocks(scan.scope, [*log_selection.unread_messages(unread), *logs.notes]))
        if not scan.scope.records and "summary" in views and not unread:
            blocks.append(Paragraph(log_selection.explain_no_match(options, logs), "warning"))
    found = {"schema": 1, **source_info(scan.scope, logs, unread)}
    ok, top, shows = True, len(blocks), False  # shows: the answer rests on records, not on their absence
    if "summary" in views:
        double = _double_uses(scan.seen, options, wanted)
        summary, places = scan.summary.result(), scan.seen.mount_points
        found |= {**asdict(summary), "double_uses": double, "mount_points": places}
        blocks += view_blocks.summary_blocks(
            summary, scan.summary.fencings.result(), double=list(double), mount_points=places, complete=not unread
        )
        shows = bool(double or summary.effects["refuse"] or summary.effects["would-refuse"])
    if "timeline" in views:
        masks = [*names, *(options.device or ())]
        try:
            held, scale = _timeline(scan, options, masks)
        except EnforcerError as error:
            raise _with_unread(error, unread) from None
        found |= asdict(held) if options.json else {}
        shows = shows or any(each.overlaps for each in held.luns)
        at = top if any(each.overlaps for each in held.luns) else len(blocks)  # the worst news comes first
        leases = bool(masks or options.at) or len(held.luns) == 1
        mounts, commands = scan.activity.mounts({each.lun for each in held.luns}), sorted(scan.activity.commands)
        found |= {"mounts": [x._asdict() for x in mounts], "commands": [x._asdict() for x in commands]}
        overlapping = {each.lun for each in held.luns if each.overlaps}
        page, volumes = bool(options.html), scan.activity.volume_names()
        limit = 200 if page else 10
        blocks[at:at] = [
            *view_blocks.timeline_blocks(held, scale, leases=leases, complete=not unread, page=page, volumes=volumes),
            *fencing_blocks(scan.activity.fencings.result(), limit),
            *activity_blocks(mounts, commands, overlapping, limit),
        ]
    rules = names or scan.trials.unready() if "ready" in views else []
    for rule, against, enforces in _objections(rules, scan.trials, options.socket):
        readiness = _readiness(scan, unread, rule, alone=bool(names), objected=bool(against.found))
        found |= {**asdict(readiness), "objections": [*map(asdict, against.found)], "doubts": against.warnings}
        blocks += view_blocks.readiness_blocks(readiness, scan.seen.mount_points, against, enforces_here=enforces)
        ok = ok and (readiness.ready or not names)
    if options.json:
        output.json(found)
    elif options.html:
        _write_page([*blocks, *scan.latest.blocks()], options.html, output)
    else:
        show(blocks, output, pager=not options.no_pager)
    return exit_status(unread, found=shows) if ok else Exit.FAILURE


def source_info(scope: ScanScope, logs: SelectedLogs, unread: Sequence[UnreadRange]) -> dict[str, object]:
    """Return the keys of ``--json`` that describe what an answer was made from."""
    entries = [each.as_json() for each in unread]
    return {"scope": asdict(scope), "missing": logs.missing, "notes": logs.notes, "unread": entries}


def _with_unread(error: EnforcerError, unread: Sequence[UnreadRange]) -> EnforcerError:
    """Add to "there is no such record" what was not read."""
    if not unread:
        return error
    return EnforcerError(
        "\n".join((*log_selection.unread_messages(unread), f"cannot tell: of those that were read, {error}"))
    )


def show(blocks: Sequence[Block], output: Output, *, pager: bool = False) -> None:
    """Draw the blocks on the terminal. Raises PrerequisiteMissing without rich."""
    with paged(output, wanted=pager) as shown:
        assert shown.console
        from enforcer.cli.viewer.terminal import draw

        draw(blocks, shown)


@_gc_disabled()
def _scan_logs(options: Namespace, logs: SelectedLogs, views: Sequence[str], wanted: RecordFilter) -> _LogScan:
    """Go through the logs once, and decode only the keys that these views need."""
    by_disk = options.device or ("timeline" in views and options.view[1:])
    by_name = by_disk or options.caller or options.node_pid
    outages, doings = OutageTracker(), ActivityCollector(*map(_seconds, log_selection.time_range(options)))
    scan = _LogScan(LeaseSightings(examples=bool(by_disk), outages=outages), outages, doings)
    shape: type[Line] = NotedLine
    if by_disk:  # it has all names of a disk
        from enforcer.audit.history.replay import JudgedLine

        shape = make_dataclass("WholeLine", (), bases=(JudgedLine, NotedLine))
    takers = [each.add for view, each in (("summary", scan.summary), ("ready", scan.trials)) if view in views]
    unused: tuple[str, ...] = (
        () if "summary" in views else ("latency_us",) if takers else ("latency_us", "caller", "id", "rule")
    )
    logs.reading = LogReader(decoder(shape, unused + (() if by_name else _FILTER_ONLY_KEYS)))
    batches = logs.batches(reader.ALL if "timeline" in views else wanted)
    if options.html and "ready" not in options.view[:1]:
        disks = [reader.ALL.by_spellings(log_selection.spellings_of(name)) for name in options.view[1:]]
        batches = scan.latest.watch(batches, wanted.by_any(disks))
    see = scan.seen.add_mount_points if list(views) == ["ready"] else scan.seen.add

    def unfiltered(lines: list[Line]) -> None:
        see(lines)
        if "timeline" in views:
            doings.add(lines)

    for lines in filter_batches(batches, wanted if takers else reader.ALL, scan.scope, unfiltered):
        for take in takers:
            take(lines)
    count_missing(logs.reading, wanted.since, scan.scope)
    return scan


@_gc_disabled()
def _double_uses(seen: LeaseSightings, options: Namespace, wanted: RecordFilter) -> dict[str, int]:
    """Count the overlaps on each LUN that two nodes had at once.

    Only times and ``--device`` can hide one.
    """
    luns = _lun_filter(seen, options.device, strict=False) if options.device else lambda _: True
    since_s, until_s = map(_seconds, (wanted.since, log_selection.time_range(options)[1]))
    return overlap_counts(seen, since_s, until_s, luns)


def _seconds(moment: datetime | None) -> float:
    return min(max(1.0, moment.timestamp()), LATEST_S) if moment else 0.0


@_gc_disabled()
def _timeline(scan: _LogScan, options: Namespace, masks: Sequence[str]) -> tuple[Timeline, TimeScale]:
    since_s, until_s = map(_seconds, log_selection.time_range(options))
    return build_timeline(
        scan.seen,
        since_s,
        until_s,
        _lun_filter(scan.seen, masks) if masks else lambda _: True,
        leases=bool(masks or options.at or options.json),
        outages=scan.outages,
        for_json=bool(options.json),
    )


def _lun_filter(seen: LeaseSightings, masks: Sequence[str], *, strict: bool = True) -> Callable[[str], bool]:
    """Return a filter for the LUNs that match by their own names, or by those of their devices.

    With ``strict``, a name that is in no log raises EnforcerError.
    """
    names = {(key[0], key[0]) for key in seen.spans} | {(note.resource, note.resource) for note in seen.conflicts}
    for (resources, _), line in seen.examples.items():
        names |= {(name, resource) for name in log_selection.MASK_FILTERS["device"](line) for resource in resources}
    names |= {(resource.partition("/")[0], resource) for _, resource in names}
    found = set[str]()
    for mask in masks:
        forms = (*log_selection.spellings_of(mask), mask.lower(), f"wwn-{mask.lower()}", f"name:{mask}")
        luns = {resource.partition("/")[0] for name, resource in names if any(fnmatchcase(name, x) for x in forms)}
        if strict and not luns:
            message = f"no record is about {mask}{did_you_mean(mask, {name for name, _ in names})}"
            raise EnforcerError(message, hint="enforcer audit timeline shows all LUNs")
        found |= luns
    return found.__contains__


def _objections(
    rules: Sequence[str], trials: ReadinessCollector, socket: Path
) -> Iterator[tuple[str, Objections, bool]]:
    """Yield each rule, its objections besides refusals, and True if it enforces on this node."""
    if not rules:
        return
    from enforcer import settings
    from enforcer.cli.planning import objections, this_node
    from enforcer.policy import parse

    node = this_node.scan(socket)
    try:
        policy = parse.load(settings.load(fencing=False).paths.policy_dirs)
    except (EnforcerError, OSError):
        policy = None  # then the log alone shows which disks a rule has
    for rule in rules:
        own = policy if policy and (policy.rule(rule) or rule in view_blocks.DEFAULTS) else None
        against = objections.against_logged_rule(own, node, rule, trials.judged_by(rule), trials.conflicts)
        yield rule, against, bool(own and (found := own.rule(rule)) and found.mode == "enforce")


def _readiness(
    scan: _LogScan, unread: Sequence[UnreadRange], rule: str, *, alone: bool, objected: bool
) -> RuleReadiness:
    trials = scan.trials
    if objected:
        return replace(trials.result(rule, alone=alone, complete=not unread), ready=False)
    if not trials.decided[rule] and not unread:
        message = (
            f"no record fits: {rule} has decided nothing, so it cannot be judged{did_you_mean(rule, trials.decided)}"
        )
        hint = "use its disks in mode audit first; for what is off or only permits, try enforcer policy replay"
        raise EnforcerError(message, hint=hint)
    return trials.result(rule, alone=alone, complete=not unread)


def _write_page(blocks: Sequence[Block], file: Path, output: Output) -> None:
    """Write the HTML page. Raises EnforcerError.

    Users who may not read the log may not read the page either.
    """
    from enforcer.cli.viewer.html import render_page

    if str(file) == "-":
        output.line(render_page(blocks))
        return
    try:
        if file.is_file() and file.stat().st_size:
            with file.open("rb") as existing:
                if existing.read(9).lower() != b"<!doctype":
                    raise UsageError(
                        f"{file} is not an HTML page, and is left as it is", hint="a log is named by --file"
                    )
        with open(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o640), "w", encoding="utf-8") as written:
            written.write(render_page(blocks))
    except OSError as error:
        raise EnforcerError(f"{file} cannot be written: {error.strerror}", hint="name another file") from None
