# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer audit summary|timeline|ready`` and ``--html``: one pass through the logs, then the answers."""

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

from enforcer.audit.history.doings import Doings
from enforcer.audit.history.notes import NotedLine
from enforcer.audit.history.outages import Outages
from enforcer.audit.history.readiness import Readiness, Trials
from enforcer.audit.history.scan import LATEST_S, Scope, choose, count_missing
from enforcer.audit.history.sightings import Sightings
from enforcer.audit.history.summary import Summing
from enforcer.audit.history.timeline import Timeline, overlap_counts, timeline
from enforcer.audit.read import reader
from enforcer.audit.read.decoding import decoder
from enforcer.audit.read.line import Line
from enforcer.audit.read.reading import Reading
from enforcer.audit.read.unread import Unread, status
from enforcer.audit.read.wanted import Wanted
from enforcer.cli.viewer import answers, choice
from enforcer.cli.viewer.choice import Logs
from enforcer.cli.viewer.listings import LatestRecords, of_doings
from enforcer.cli.viewer.page import Block, Words
from enforcer.cli.viewer.pager import paged
from enforcer.frontend.output import Output
from enforcer.util.argparser import meant
from enforcer.util.errors import EnforcerError, Exit, UsageError

if TYPE_CHECKING:
    from enforcer.cli.planning.objections import Objections

#: No view shows these.
_TO_CHOOSE_BY = ("caller.pid", "caller.tid", "caller.uid", "caller.exe", "caller.cgroup", "device.aliases")


@dataclass(slots=True)
class _Read:
    """What one pass has found."""

    seen: Sightings
    outages: Outages
    doings: Doings
    scope: Scope = field(default_factory=Scope)
    summing: Summing = field(default_factory=Summing)
    trials: Trials = field(default_factory=Trials)
    latest: LatestRecords = field(default_factory=LatestRecords)


@contextlib.contextmanager
def _without_collections() -> Iterator[None]:
    """A view makes millions of objects and next to no cycles, so Python need not look for garbage meanwhile."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def run(options: Namespace, output: Output) -> int:
    """All views, if none is named. Raises EnforcerError."""
    views, names = options.view[:1] or ("summary", "timeline", "ready"), options.view[1:]
    # A lease may be older than the time that is asked about, so a timeline needs the whole log.
    asked, (_, until) = choice.wanted_by(options), choice.span(options)
    with (
        choice.logs_of(options, None if "timeline" in views else asked.since) as logs,
        choice.looked_up(options, logs, asked) as wanted,
    ):
        read = _read(options, logs, views, wanted)
        unread = logs.unread(wanted.since, until)
        if "ready" in views and wanted.since is None:
            begun = logs.reading.beginnings().items()
            logs.notes += [
                f"The log of {node} begins with record {seq:,}; older ones are not here." for node, seq in begun
            ]
        blocks = list(answers.of_scope(read.scope, [*choice.named(unread), *logs.notes]))
        if not read.scope.records and "summary" in views and not unread:
            blocks.append(Words(choice.why_none(options, logs), "warning"))
    found = {"schema": 1, **about(read.scope, logs, unread)}
    well, top, shows = True, len(blocks), False  # shows: the answer rests on records, not on their absence
    if "summary" in views:
        double = _double_uses(read.seen, options, wanted)
        summary, places = read.summing.result(), read.seen.mount_points
        found |= {**asdict(summary), "double_uses": double, "mount_points": places}
        blocks += answers.of_summary(summary, double=list(double), mount_points=places, complete=not unread)
        shows = bool(double or summary.effects["refuse"] or summary.effects["would-refuse"])
    if "timeline" in views:
        masks = [*names, *(options.device or ())]
        try:
            held = _timeline(read, options, masks)
        except EnforcerError as error:
            raise _in_doubt(error, unread) from None
        found |= asdict(held) if options.json else {}
        shows = shows or any(each.overlaps for each in held.luns)
        at = top if any(each.overlaps for each in held.luns) else len(blocks)  # the worst news comes first
        leases = bool(masks or options.at) or len(held.luns) == 1
        mounts, commands = read.doings.mounts({each.lun for each in held.luns}), sorted(read.doings.commands)
        found |= {"mounts": [x._asdict() for x in mounts], "commands": [x._asdict() for x in commands]}
        overlapping = {each.lun for each in held.luns if each.overlaps}
        blocks[at:at] = of_doings(mounts, commands, overlapping, 200 if options.html else 10)
        blocks[at:at] = answers.of_timeline(
            held, leases=leases, complete=not unread, page=bool(options.html), volumes=read.doings.volume_names()
        )
    rules = names or read.trials.unready() if "ready" in views else []
    for rule, against, enforces in _objections(rules, read.trials, options.socket):
        readiness = _readiness(read, unread, rule, alone=bool(names), objected=bool(against.found))
        found |= {**asdict(readiness), "objections": [*map(asdict, against.found)], "doubts": against.doubts}
        blocks += answers.of_readiness(readiness, read.seen.mount_points, against, enforces_here=enforces)
        well = well and (readiness.ready or not names)
    if options.json:
        output.json(found)
    elif options.html:
        _write([*blocks, *read.latest.blocks()], options.html, output)
    else:
        show(blocks, output, pager=not options.no_pager)
    return status(unread, found=shows) if well else Exit.FAILURE


def about(scope: Scope, logs: Logs, unread: Sequence[Unread]) -> dict[str, object]:
    """The keys of ``--json`` that say what an answer was made from."""
    told = [each.told() for each in unread]
    return {"scope": asdict(scope), "missing": logs.missing, "notes": logs.notes, "unread": told}


def _in_doubt(error: EnforcerError, unread: Sequence[Unread]) -> EnforcerError:
    """Add to "there is no such record" what was not read."""
    if not unread:
        return error
    return EnforcerError("\n".join((*choice.named(unread), f"cannot tell: of those that were read, {error}")))


def show(blocks: Sequence[Block], output: Output, *, pager: bool = False) -> None:
    """On the terminal. Raises PrerequisiteMissing without rich."""
    with paged(output, wanted=pager) as shown:
        assert shown.console
        from enforcer.cli.viewer.terminal import draw

        draw(blocks, shown)


@_without_collections()
def _read(options: Namespace, logs: Logs, views: Sequence[str], wanted: Wanted) -> _Read:
    """Go through the logs once, and decode only the keys that these views need."""
    by_disk = options.device or ("timeline" in views and options.view[1:])
    by_name = by_disk or options.caller or options.node_pid
    outages, doings = Outages(), Doings(*map(_seconds, choice.span(options)))
    read = _Read(Sightings(examples=bool(by_disk), outages=outages), outages, doings)
    shape: type[Line] = NotedLine
    if by_disk:  # it has all names of a disk
        from enforcer.audit.history.replay import JudgedLine

        shape = make_dataclass("WholeLine", (), bases=(JudgedLine, NotedLine))
    takers = [each.take for view, each in (("summary", read.summing), ("ready", read.trials)) if view in views]
    unused: tuple[str, ...] = (
        () if "summary" in views else ("latency_us",) if takers else ("latency_us", "caller", "id", "rule")
    )
    logs.reading = Reading(decoder(shape, unused + (() if by_name else _TO_CHOOSE_BY)))
    batches = logs.batches(reader.ALL if "timeline" in views else wanted)
    if options.html and "ready" not in options.view[:1]:
        disks = [reader.ALL.by_spellings(choice.spellings_of(name)) for name in options.view[1:]]
        batches = read.latest.watch(batches, wanted.by_any(disks))
    see = read.seen.take_mount_points if list(views) == ["ready"] else read.seen.take

    def unfiltered(lines: list[Line]) -> None:
        see(lines)
        if "timeline" in views:
            doings.take(lines)

    for lines in choose(batches, wanted if takers else reader.ALL, read.scope, unfiltered):
        for take in takers:
            take(lines)
    count_missing(logs.reading, wanted.since, read.scope)
    return read


@_without_collections()
def _double_uses(seen: Sightings, options: Namespace, wanted: Wanted) -> dict[str, int]:
    """The LUNs that two nodes had at once. Only times and ``--device`` can hide one."""
    luns = _luns(seen, options.device, strict=False) if options.device else lambda _: True
    since_s, until_s = map(_seconds, (wanted.since, choice.span(options)[1]))
    return overlap_counts(seen, since_s, until_s, luns)


def _seconds(moment: datetime | None) -> float:
    return min(max(1.0, moment.timestamp()), LATEST_S) if moment else 0.0


@_without_collections()
def _timeline(read: _Read, options: Namespace, masks: Sequence[str]) -> Timeline:
    since_s, until_s = map(_seconds, choice.span(options))
    return timeline(
        read.seen,
        since_s,
        until_s,
        _luns(read.seen, masks) if masks else lambda _: True,
        leases=bool(masks or options.at or options.json),
        outages=read.outages,
    )


def _luns(seen: Sightings, masks: Sequence[str], *, strict: bool = True) -> Callable[[str], bool]:
    """By their own names, or those of their devices. ``strict``: a name that is in no log raises EnforcerError."""
    names = {(key[0], key[0]) for key in seen.spans} | {(note.resource, note.resource) for note in seen.conflicts}
    for (resources, _), line in seen.examples.items():
        names |= {(name, resource) for name in choice.NAMES["device"](line) for resource in resources}
    names |= {(resource.partition("/")[0], resource) for _, resource in names}
    found = set[str]()
    for mask in masks:
        forms = (*choice.spellings_of(mask), mask.lower(), f"wwn-{mask.lower()}", f"name:{mask}")
        luns = {resource.partition("/")[0] for name, resource in names if any(fnmatchcase(name, x) for x in forms)}
        if strict and not luns:
            what = f"no record is about {mask}{meant(mask, {name for name, _ in names})}"
            raise EnforcerError(what, hint="enforcer audit timeline shows all LUNs")
        found |= luns
    return found.__contains__


def _objections(rules: Sequence[str], trials: Trials, socket: Path) -> Iterator[tuple[str, Objections, bool]]:
    """Yield each rule, what speaks against it besides refusals, and whether it enforces on this node."""
    if not rules:
        return
    from enforcer import settings
    from enforcer.cli.planning import objections, this_node
    from enforcer.policy import parse

    node = this_node.look(socket)
    try:
        policy = parse.load(settings.load(fencing=False).paths.policy_dirs)
    except (EnforcerError, OSError):
        policy = None  # then the log alone tells which disks a rule has
    for rule in rules:
        own = policy if policy and (policy.rule(rule) or rule in answers.DEFAULTS) else None
        against = objections.against_logged_rule(own, node, rule, trials.judged_by(rule), trials.conflicts)
        yield rule, against, bool(own and (found := own.rule(rule)) and found.mode == "enforce")


def _readiness(read: _Read, unread: Sequence[Unread], rule: str, *, alone: bool, objected: bool) -> Readiness:
    trials = read.trials
    if objected:
        return replace(trials.result(rule, alone=alone, complete=not unread), ready=False)
    if not trials.decided[rule] and not unread:
        what = f"no record fits: {rule} has decided nothing, so it cannot be judged{meant(rule, trials.decided)}"
        hint = "use its disks in mode audit first; for what is off or only permits, try enforcer policy replay"
        raise EnforcerError(what, hint=hint)
    return trials.result(rule, alone=alone, complete=not unread)


def _write(blocks: Sequence[Block], file: Path, output: Output) -> None:
    """Who may not read the log may not read the page either. Raises EnforcerError."""
    from enforcer.cli.viewer.html import page

    if str(file) == "-":
        output.line(page(blocks))
        return
    try:
        if file.is_file() and file.stat().st_size:
            with file.open("rb") as there:
                if there.read(9).lower() != b"<!doctype":
                    raise UsageError(
                        f"{file} is not an HTML page, and is left as it is", hint="a log is named by --file"
                    )
        with open(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o640), "w", encoding="utf-8") as written:
            written.write(page(blocks))
    except OSError as error:
        raise EnforcerError(f"{file} cannot be written: {error.strerror}", hint="name another file") from None
