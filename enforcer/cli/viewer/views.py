# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer audit summary|timeline|ready`` and ``--html``: one pass through the logs, then the answers."""

from __future__ import annotations

import contextlib
import gc
import os
from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path

from enforcer.audit import reader
from enforcer.audit.line import Line
from enforcer.cli.output import Output
from enforcer.cli.viewer import answers, choice
from enforcer.cli.viewer.choice import Logs
from enforcer.cli.viewer.page import Block, Words
from enforcer.cli.viewer.pager import paged
from enforcer.history.readiness import Readiness, Trials
from enforcer.history.scan import LATEST_S, Scope, scan
from enforcer.history.sightings import Sightings
from enforcer.history.summary import Summing
from enforcer.history.timeline import Timeline, timeline
from enforcer.model.errors import EnforcerError, Exit, UsageError
from enforcer.model.options import meant

#: No view shows these.
_TO_CHOOSE_BY = ("caller.pid", "caller.tid", "caller.uid", "caller.exe", "caller.cgroup", "device.aliases")


@dataclass(slots=True)
class _Read:
    """What one pass has found."""

    scope: Scope = field(default_factory=Scope)
    summing: Summing = field(default_factory=Summing)
    trials: Trials = field(default_factory=Trials)
    seen: Sightings = field(default_factory=Sightings)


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
    with choice.logs_of(options, None if "timeline" in views else choice.span(options)[0]) as logs:
        read = _read(options, logs, views)
        blocks = list(answers.of_scope(read.scope, logs.notes))
        if not read.scope.records and "summary" in views:
            blocks.append(Words(choice.why_none(options, logs), "warning"))
    found: dict[str, object] = {"schema": 1, "scope": asdict(read.scope), "missing": logs.missing, "notes": logs.notes}
    well, top = not logs.missing, len(blocks)
    if "summary" in views:
        found |= asdict(summary := read.summing.result())
        blocks += answers.of_summary(summary)
    if "timeline" in views:
        masks = [*names, *(options.device or ())]
        held = _timeline(read.seen, options, masks)
        found |= asdict(held) if options.json else {}
        at = top if any(each.overlaps for each in held.luns) else len(blocks)  # the worst news comes first
        blocks[at:at] = answers.of_timeline(held, leases=bool(masks or options.at) or len(held.luns) == 1)
    for rule in names or read.trials.unready() if "ready" in views else ():
        found |= asdict(readiness := _readiness(read, logs, rule, alone=bool(names)))
        blocks += answers.of_readiness(readiness)
        well = well and (readiness.ready or not names)
    if options.json:
        output.json(found)
    elif options.html:
        _write(blocks, options.html, output)
    else:
        show(blocks, output, pager=not options.no_pager)
    return Exit.OK if well else Exit.FAILURE


def show(blocks: Sequence[Block], output: Output, *, pager: bool = False) -> None:
    """On the terminal. Raises PrerequisiteMissing without rich."""
    with paged(output, wanted=pager) as shown:
        assert shown.console
        from enforcer.cli.viewer.terminal import draw

        draw(blocks, shown)


@_without_collections()
def _read(options: Namespace, logs: Logs, views: Sequence[str]) -> _Read:
    by_name = options.device or options.caller or options.node_pid or ("timeline" in views and options.view[1:])
    read, wanted = _Read(seen=Sightings(examples=bool(by_name))), choice.wanted_by(options)
    takers = [each.take for view, each in (("summary", read.summing), ("ready", read.trials)) if view in views]
    parts = logs.parts(reader.ALL if "timeline" in views else wanted)
    unfiltered = read.seen.take if "timeline" in views else None
    unread: tuple[str, ...] = (
        () if "summary" in views else ("latency_us",) if takers else ("latency_us", "caller", "id", "rule")
    )
    unread += () if by_name else _TO_CHOOSE_BY
    for lines in scan(parts, wanted if takers else reader.ALL, read.scope, Line, unfiltered, unread):
        for take in takers:
            take(lines)
    return read


@_without_collections()
def _timeline(seen: Sightings, options: Namespace, masks: Sequence[str]) -> Timeline:
    since_s, until_s = (min(max(1.0, each.timestamp()), LATEST_S) if each else 0.0 for each in choice.span(options))
    return timeline(
        seen,
        since_s,
        until_s,
        _luns(seen, masks) if masks else lambda _: True,
        leases=bool(masks or options.at or options.json),
    )


def _luns(seen: Sightings, masks: Sequence[str]) -> Callable[[str], bool]:
    """By their own names, or those of their devices. Raises EnforcerError for a name that is in no log."""
    names = {(key[0], key[0]) for key in seen.spans} | {(note.resource, note.resource) for note in seen.conflicts}
    for (resources, _), line in seen.examples.items():
        names |= {(name, resource) for name in choice.NAMES["device"](line) for resource in resources}
    names |= {(resource.partition("/")[0], resource) for _, resource in names}
    found = set[str]()
    for mask in masks:
        forms = (mask, mask.lower(), f"wwn-{mask.lower()}", f"name:{mask}")
        luns = {resource.partition("/")[0] for name, resource in names if any(fnmatchcase(name, x) for x in forms)}
        if not luns:
            what = f"no record is about {mask}{meant(mask, {name for name, _ in names})}"
            raise EnforcerError(what, hint="enforcer audit timeline shows all LUNs")
        found |= luns
    return found.__contains__


def _readiness(read: _Read, logs: Logs, rule: str, *, alone: bool) -> Readiness:
    trials = read.trials
    if not trials.decided[rule]:
        what = f"no record fits: {rule} has decided nothing, so nobody can tell{meant(rule, trials.decided)}"
        hint = "use its disks in mode audit first; for what is off or only permits, try enforcer policy replay"
        raise EnforcerError(what, hint=hint)
    return trials.result(rule, alone=alone, complete=not (logs.missing or read.scope.lost))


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
                    raise UsageError(f"{file} is no HTML page, and is left as it is", hint="a log is named by --file")
        with open(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o640), "w", encoding="utf-8") as written:
            written.write(page(blocks))
    except OSError as error:
        raise EnforcerError(f"{file} cannot be written: {error.strerror}", hint="name another file") from None
