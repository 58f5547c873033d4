# SPDX-License-Identifier: GPL-2.0-or-later
"""Which logs and which of their records a command line means."""

from __future__ import annotations

import contextlib
import os
import re
import sys
from argparse import Namespace
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import lru_cache
from itertools import islice, repeat
from operator import attrgetter, call
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.audit.log_file import STDIN, cannot_read, is_pipe, opened
from enforcer.audit.read import reader
from enforcer.audit.read.parts import Part
from enforcer.audit.read.reading import Batch, Reading
from enforcer.audit.read.unread import SAID, Unread
from enforcer.audit.read.view import Record
from enforcer.audit.read.wanted import Filter, Wanted, _resources, device_names
from enforcer.audit.rotation import ending
from enforcer.cli.when import since
from enforcer.frontend.paths import audit_log
from enforcer.linux.presence import exists
from enforcer.util.argparser import meant
from enforcer.util.errors import EnforcerError, Exit, UsageError
from enforcer.util.escape import for_terminal

if TYPE_CHECKING:
    from enforcer.audit.read.line import Line

#: Filters that take a mask, and what of a record it is compared with.
NAMES: dict[str, Callable[[Record | Line], Iterable[str]]] = {
    "device": device_names,
    "rule": lambda record: (record.rule, record.default),
    "holder": lambda record: (record.holder.node,) if record.holder else (),
    "caller": lambda record: (record.caller.comm, record.caller.exe, record.caller.unit),
    "kind": lambda record: (record.kind,),
    "node": lambda record: (record.node,),
}
FILTERS = (*NAMES, "effect", "node_pid")
_RECENT = 500  # records in which to look for what somebody may have meant
_NAMED = 20  # things that were not read; --json has all
_CLOCK_S = 0.5  # a smaller difference may be the network's


@dataclass(slots=True)
class Logs:
    """``copies`` have no rotated files. ``missing``: nodes whose logs could not be fetched."""

    paths: list[Path]
    copies: list[Path] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    reading: Reading = field(default_factory=Reading)
    remote: list[Unread] = field(default_factory=list)  # what other nodes could not read, or did not send

    def batches(self, wanted: Wanted) -> Iterator[Batch]:
        """The records of all logs, each once. Raises EnforcerError."""
        return (batch for log in (*self.whole(), *self.copies) for batch in self.reading.batches(log, wanted))

    def unread(self, since: datetime | None, until: datetime | None = None) -> list[Unread]:
        """All that may hide a record between two times, after the logs were read."""
        return [*self.remote, *self.reading.unread(since, until)]

    def parts(self, wanted: Wanted) -> list[Part]:
        """With the rotated files, each once. Raises EnforcerError."""
        return [
            *(part for path in self.whole() for part in reader.parts_of(path, True, wanted)),
            *map(Part, self.copies),
        ]

    def whole(self) -> list[Path]:
        """Without those that are rotated files of another one."""
        beside: dict[str, list[Path]] = {}
        for path in self.paths:
            beside.setdefault(os.path.realpath(path.parent), []).append(path)
        older = {
            x for some in beside.values() for x in some if x.is_file() and any(ending(log, x.name) for log in some)
        }
        return [path for path in self.paths if path not in older]


def paths_of(given: Sequence[Path] | None) -> list[Path]:
    """The logs that ``--file`` names, each once."""
    paths = (STDIN if str(path) == "-" else path for path in given or [Path(audit_log())])
    return list({os.path.realpath(path): path for path in paths}.values())


@contextlib.contextmanager
def logs_of(options: Namespace, begin: datetime | None) -> Iterator[Logs]:
    """Those of other nodes are there from ``begin`` on. Raises EnforcerError."""
    logs = Logs(paths_of(options.file))
    if not options.cluster:
        yield logs
        return
    import tempfile

    from enforcer.cli.viewer.fetch import fetch
    from enforcer.frontend.control_client import Client

    with tempfile.TemporaryDirectory(prefix="enforcer-") as place:
        for each in fetch(Client(options.socket), begin, Path(place)):
            if each.trouble:
                logs.missing.append(each.node)
                logs.notes.append(f"The log of {each.node} is missing: {each.trouble}")
                logs.remote.append(Unread("node", "", f"the log of {each.node}", code=Exit.FAILURE))
                continue
            logs.remote += [Unread("node", "", f"on {each.node}: {what}") for what in each.unread]
            logs.copies.append(each.path)
            if abs(each.ahead_s) > _CLOCK_S:
                how = "ahead of" if each.ahead_s > 0 else "behind"
                logs.notes.append(f"The clock of {each.node} is {abs(each.ahead_s):.1f} s {how} this node's.")
        yield logs


def span(options: Namespace) -> tuple[datetime | None, datetime | None]:
    """From when to when. Raises UsageError."""
    now = datetime.now().astimezone()
    if at := getattr(options, "at", None):
        if options.since or options.until:
            raise UsageError("--at sets both --since and --until", hint="give either")
        minute = since(at, now, "--at")
        return minute, minute + min(timedelta(minutes=1), datetime.max.replace(tzinfo=minute.tzinfo) - minute)
    begin = since(options.since, now) if options.since else None
    end = since(options.until, now, "--until") if options.until else None
    if end and not end.microsecond and end.year < datetime.max.year and re.search(r":\d\d:\d\d(?!\.)", options.until):
        end += timedelta(milliseconds=999)  # a view prints this second for all of it
    if begin and end and end < begin:
        what = f"--until is {end:%Y-%m-%d %H:%M}, before --since, which is {begin:%Y-%m-%d %H:%M}"
        raise UsageError(what, hint="give both with their dates")
    return begin, end


def wanted_by(options: Namespace, mounted: Collection[str] = ()) -> Wanted:
    """The filters of a command line. ``mounted``: resources that ``--device`` means, too. Raises UsageError."""
    begin, end = span(options)
    wanted = everything = reader.ALL
    wanted = wanted.by_time(begin) if begin else wanted
    wanted = wanted.by_end(end) if end else wanted
    wanted = wanted.by_any([*map(everything.by_effect, getattr(options, "effect", None) or ())])
    wanted = wanted.by_any([*map(everything.by_pid, getattr(options, "node_pid", None) or ())])
    for key in NAMES:
        choices = [_by_name(key, mask) for mask in getattr(options, key, None) or () if mask]
        wanted = wanted.by_any([*choices, *map(everything.by_resource, mounted if key == "device" else ())])
    return wanted.also(_grep(options.grep)) if getattr(options, "grep", None) else wanted


def _by_name(key: str, mask: str) -> Wanted:
    return reader.ALL.by_spellings(spellings_of(mask)) if key == "device" else reader.ALL.by_names(NAMES[key], mask)


def spellings_of(mask: str) -> tuple[str, ...]:
    """Masks for all that a name of a disk may mean, as a rule takes it."""
    from enforcer.policy.checks import spellings

    surely, perhaps = spellings.masks((mask,))
    return tuple(dict.fromkeys((*surely, *perhaps, mask.rstrip("/") or mask)))


def _grep(pattern: str) -> Filter:
    """Search what the table and the journal say of a record. Raises UsageError."""
    from enforcer.audit.sentence import sentence
    from enforcer.cli.viewer.columns import COLUMNS, WIDE

    try:  # an escape such as \S is no capital
        search = re.compile(pattern, 0 if any(map(str.isupper, re.sub(r"\\.", "", pattern))) else re.IGNORECASE).search
    except (re.error, OverflowError, RecursionError) as error:
        hint = "put a backslash before each of ( ) [ * + ? that means itself"
        raise UsageError(f"--grep {pattern!a} is not a regular expression: {error}", hint=hint) from None
    texts = [COLUMNS[name] for name in WIDE if name not in ("time", "ms")]
    texts += [attrgetter("reason"), sentence]
    fits = lru_cache(maxsize=4096)(search)  # most texts come again and again
    return lambda record: isinstance(record, Record) and any(map(fits, map(call, texts, repeat(record))))


@contextlib.contextmanager
def looked_up(options: Namespace, logs: Logs, wanted: Wanted) -> Iterator[Wanted]:
    """``wanted`` with the boot and the mount points that only the logs can tell. Raises EnforcerError.

    That reads the logs twice, so pipes become files.
    """
    text = getattr(options, "boot", None)
    by_boot = text not in (None, "all")
    places = [mask for mask in options.device or () if mask.startswith("/") and not mask.startswith("/dev/")]
    pipes = [at for at, path in enumerate(logs.paths) if exists(path) and is_pipe(path)]
    if not by_boot and (not places or (pipes and options.follow)):
        yield wanted
        return
    import shutil
    import tempfile

    from enforcer.cli.viewer import boots

    if by_boot and not (text or options.file or options.cluster):
        text = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    with tempfile.TemporaryDirectory(prefix="enforcer-") as place:
        for at in pipes:
            path = logs.paths[at]
            logs.paths[at] = Path(place, f"{at}-{path.name}")
            try:
                with opened(path) as pipe, logs.paths[at].open("wb") as copy:
                    shutil.copyfileobj(pipe, copy)
            except OSError as error:
                raise cannot_read(path, error) from error
        every = (*logs.whole(), *logs.copies)
        if mounted := {name for mask in places for log in every for name in _mounted_at(mask, log)}:
            wanted = wanted_by(options, mounted)
        yield boots.of_boot(wanted, text or "", every) if by_boot else wanted


def _mounted_at(mask: str, log: Path) -> Iterator[str]:
    """The resources of the last mount at a place; for a glob, of all that fit. A raw write names no mount point."""
    mounts = reader.ALL.by_names(lambda record: (record.target,), mask.rstrip("/") or mask)
    mounts = mounts.also(lambda record: record.kind in ("mount", "mounted") and bool(_resources(record)))
    most = None if re.search(r"[*?[]", mask) else 1
    with contextlib.suppress(EnforcerError):  # the reading for the answer meets the same trouble, and names it
        for record in islice(Reading().newest_first(log, mounts, most), most):
            yield from _resources(record)


def why_none(options: Namespace, logs: Logs) -> str:
    """That no record fits, and what the latest records have in the place of what was asked for."""
    from enforcer.model.findings import some

    recent: list[Record] = []
    for path in (*logs.paths, *logs.copies):
        with contextlib.suppress(EnforcerError):
            if not (exists(path) and is_pipe(path)):
                recent[:0] = islice(Reading().newest_first(path, reader.ALL, _RECENT), _RECENT)
    for key, names in NAMES.items():
        for mask in getattr(options, key, None) or ():
            known = list(dict.fromkeys(name for record in recent for name in names(record) if name))
            if known and not any(map(_by_name(key, mask).keeps, recent)):
                instead = meant(mask, known) or f"; the latest records have {some(known, 6)}"
                return f"no record fits --{key} {mask}{instead}"
    return "no record fits" + (f"; the latest is of {max(record.time for record in recent)}" if recent else "")


def named(unread: Sequence[Unread]) -> list[str]:
    """One sentence for each thing that was not read."""
    return [SAID + what for what in listed(unread)]


def listed(unread: Sequence[Unread]) -> list[str]:
    """Name the first things that were not read, and count the others."""
    more = [f"{len(unread) - _NAMED:,} more"] if len(unread) > _NAMED else []
    return [*(each.what for each in unread[:_NAMED]), *more]


def remark(text: str) -> None:
    """For the person at the terminal; programs that read the output do not see it."""
    print(f"enforcer: {for_terminal(text, 2048)}", file=sys.stderr, flush=True)
