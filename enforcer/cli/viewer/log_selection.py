# SPDX-License-Identifier: GPL-2.0-or-later
"""Select the logs and the records that a command line asks for."""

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

from enforcer.audit.log_file import STDIN, is_pipe, open_raw, read_error
from enforcer.audit.read import reader
from enforcer.audit.read.log_reader import Batch, LogReader
from enforcer.audit.read.parts import LogPart
from enforcer.audit.read.record_filter import Filter, RecordFilter, _resources, device_names
from enforcer.audit.read.unread import NOT_READ_PREFIX, UnreadRange
from enforcer.audit.read.view import AuditRecord
from enforcer.audit.rotation import rotation_suffix
from enforcer.cli.time_options import parse_time_option
from enforcer.frontend.paths import audit_log
from enforcer.linux.presence import exists
from enforcer.util.argparser import did_you_mean
from enforcer.util.errors import EnforcerError, Exit, UsageError
from enforcer.util.escape import for_terminal

if TYPE_CHECKING:
    from enforcer.audit.read.line import Line

#: Filters that take a mask, and what of a record it is compared with.
MASK_FILTERS: dict[str, Callable[[AuditRecord | Line], Iterable[str]]] = {
    "device": device_names,
    "rule": lambda record: (record.rule, record.default),
    "holder": lambda record: (record.holder.node,) if record.holder else (),
    "caller": lambda record: (record.caller.comm, record.caller.exe, record.caller.unit),
    "kind": lambda record: (record.kind,),
    "node": lambda record: (record.node,),
}
FILTERS = (*MASK_FILTERS, "effect", "node_pid")
_RECENT_RECORDS = 500  # records in which to look for what somebody may have meant
_MAX_UNREAD_SHOWN = 20  # things that were not read; --json has all
_CLOCK_TOLERANCE_S = 0.5  # a smaller difference may be the network's


@dataclass(slots=True)
class SelectedLogs:
    """The logs that a command reads.

    ``copies`` have no rotated files. ``missing`` has the nodes whose logs could not be fetched.
    """

    paths: list[Path]
    copies: list[Path] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    reading: LogReader = field(default_factory=LogReader)
    remote: list[UnreadRange] = field(default_factory=list)  # what other nodes could not read, or did not send

    def batches(self, wanted: RecordFilter) -> Iterator[Batch]:
        """Yield the records of all logs, each once. Raises EnforcerError."""
        return (batch for log in (*self.base_logs(), *self.copies) for batch in self.reading.batches(log, wanted))

    def unread(self, since: datetime | None, until: datetime | None = None) -> list[UnreadRange]:
        """List the unread parts that may hide a record between two times. Call it after reading."""
        return [*self.remote, *self.reading.unread(since, until)]

    def parts(self, wanted: RecordFilter) -> list[LogPart]:
        """List the parts of all logs, with the rotated files, each once. Raises EnforcerError."""
        return [
            *(part for path in self.base_logs() for part in reader.parts_to_read(path, True, wanted)),
            *map(LogPart, self.copies),
        ]

    def base_logs(self) -> list[Path]:
        """List the paths, without those that are rotated files of another one."""
        beside: dict[str, list[Path]] = {}
        for path in self.paths:
            beside.setdefault(os.path.realpath(path.parent), []).append(path)
        older = {
            x
            for some in beside.values()
            for x in some
            if x.is_file() and any(rotation_suffix(log, x.name) for log in some)
        }
        return [path for path in self.paths if path not in older]


def paths_of(given: Sequence[Path] | None) -> list[Path]:
    """Return the logs that ``--file`` names, each once."""
    paths = (STDIN if str(path) == "-" else path for path in given or [Path(audit_log())])
    return list({os.path.realpath(path): path for path in paths}.values())


@contextlib.contextmanager
def open_logs(options: Namespace, begin: datetime | None) -> Iterator[SelectedLogs]:
    """Provide the selected logs. Those of other nodes start at ``begin``. Raises EnforcerError."""
    logs = SelectedLogs(paths_of(options.file))
    if not options.cluster:
        yield logs
        return
    import tempfile

    from enforcer.cli.viewer.fetch import fetch
    from enforcer.frontend.control_client import ControlClient

    with tempfile.TemporaryDirectory(prefix="enforcer-") as place:
        for each in fetch(ControlClient(options.socket), begin, Path(place)):
            if each.error:
                logs.missing.append(each.node)
                logs.notes.append(f"The log of {each.node} is missing: {each.error}")
                logs.remote.append(UnreadRange("node", "", f"the log of {each.node}", code=Exit.FAILURE))
                continue
            logs.remote += [UnreadRange("node", "", f"on {each.node}: {message}") for message in each.unread]
            logs.copies.append(each.path)
            if abs(each.ahead_s) > _CLOCK_TOLERANCE_S:
                how = "ahead of" if each.ahead_s > 0 else "behind"
                logs.notes.append(f"The clock of {each.node} is {abs(each.ahead_s):.1f} s {how} this node's.")
        yield logs


def time_range(options: Namespace) -> tuple[datetime | None, datetime | None]:
    """Return the start and the end that the options select. Raises UsageError."""
    now = datetime.now().astimezone()
    if at := getattr(options, "at", None):
        if options.since or options.until:
            raise UsageError("--at sets both --since and --until", hint="give either")
        minute = parse_time_option(at, now, "--at")
        return minute, minute + min(timedelta(minutes=1), datetime.max.replace(tzinfo=minute.tzinfo) - minute)
    begin = parse_time_option(options.since, now) if options.since else None
    end = parse_time_option(options.until, now, "--until") if options.until else None
    if end and not end.microsecond and end.year < datetime.max.year and re.search(r":\d\d:\d\d(?!\.)", options.until):
        end += timedelta(milliseconds=999)  # a view prints this second for all of it
    if begin and end and end < begin:
        message = f"--until is {end:%Y-%m-%d %H:%M}, before --since, which is {begin:%Y-%m-%d %H:%M}"
        raise UsageError(message, hint="give both with their dates")
    return begin, end


def record_filter(options: Namespace, mounted: Collection[str] = ()) -> RecordFilter:
    """Build the record filter of a command line. Raises UsageError.

    ``mounted`` has further resources that ``--device`` means.
    """
    begin, end = time_range(options)
    wanted = everything = reader.ALL
    wanted = wanted.not_before(begin) if begin else wanted
    wanted = wanted.not_after(end) if end else wanted
    wanted = wanted.by_any([*map(everything.by_effect, getattr(options, "effect", None) or ())])
    wanted = wanted.by_any([*map(everything.by_pid, getattr(options, "node_pid", None) or ())])
    for key in MASK_FILTERS:
        choices = [_by_name(key, mask) for mask in getattr(options, key, None) or () if mask]
        wanted = wanted.by_any([*choices, *map(everything.by_resource, mounted if key == "device" else ())])
    return wanted.with_filter(_grep(options.grep)) if getattr(options, "grep", None) else wanted


def _by_name(key: str, mask: str) -> RecordFilter:
    return (
        reader.ALL.by_spellings(spellings_of(mask)) if key == "device" else reader.ALL.by_names(MASK_FILTERS[key], mask)
    )


def spellings_of(mask: str) -> tuple[str, ...]:
    """Return masks for all that a disk's name may mean in a rule."""
    from enforcer.policy.checks import spellings

    surely, perhaps = spellings.expand_masks((mask,))
    return tuple(dict.fromkeys((*surely, *perhaps, mask.rstrip("/") or mask)))


def _grep(pattern: str) -> Filter:
    """Make a filter that searches a record's text in the table and the journal. Raises UsageError."""
    from enforcer.audit.sentence import describe_record
    from enforcer.cli.viewer.columns import COLUMNS, WIDE

    try:  # an escape such as \S is no capital
        search = re.compile(pattern, 0 if any(map(str.isupper, re.sub(r"\\.", "", pattern))) else re.IGNORECASE).search
    except (re.error, OverflowError, RecursionError) as error:
        hint = "put a backslash before each of ( ) [ * + ? that means itself"
        raise UsageError(f"--grep {pattern!a} is not a regular expression: {error}", hint=hint) from None
    texts = [COLUMNS[name] for name in WIDE if name not in ("time", "ms")]
    texts += [attrgetter("reason"), describe_record]
    fits = lru_cache(maxsize=4096)(search)  # most texts come again and again
    return lambda record: isinstance(record, AuditRecord) and any(map(fits, map(call, texts, repeat(record))))


@contextlib.contextmanager
def resolved_filter(options: Namespace, logs: SelectedLogs, wanted: RecordFilter) -> Iterator[RecordFilter]:
    """Yield ``wanted`` with the boot and mount points that only the logs show. Raises EnforcerError.

    That reads the logs twice, so pipes become files.
    """
    text = options.boot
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
                with open_raw(path) as pipe, logs.paths[at].open("wb") as copy:
                    shutil.copyfileobj(pipe, copy)
            except OSError as error:
                raise read_error(path, error) from error
        every = (*logs.base_logs(), *logs.copies)
        if mounted := {name for mask in places for log in every for name in _mounted_at(mask, log)}:
            wanted = record_filter(options, mounted)
        yield boots.filter_by_boot(wanted, text or "", every) if by_boot else wanted


def _mounted_at(mask: str, log: Path) -> Iterator[str]:
    """Yield the resources of the last mount at a path, or of all that match a glob.

    A raw write names no mount point.
    """
    mounts = reader.ALL.by_names(lambda record: (record.target,), mask.rstrip("/") or mask)
    mounts = mounts.with_filter(lambda record: record.kind in ("mount", "mounted") and bool(_resources(record)))
    limit = None if re.search(r"[*?[]", mask) else 1
    with contextlib.suppress(EnforcerError):  # the reading for the answer meets the same error, and names it
        for record in islice(LogReader().newest_first(log, mounts, limit), limit):
            yield from _resources(record)


def explain_no_match(options: Namespace, logs: SelectedLogs) -> str:
    """Explain that no record matches, and name the values that the latest records have instead."""
    from enforcer.model.findings import format_names

    recent: list[AuditRecord] = []
    for path in (*logs.paths, *logs.copies):
        with contextlib.suppress(EnforcerError):
            if not (exists(path) and is_pipe(path)):
                recent[:0] = islice(LogReader().newest_first(path, reader.ALL, _RECENT_RECORDS), _RECENT_RECORDS)
    for key, names in MASK_FILTERS.items():
        for mask in getattr(options, key, None) or ():
            known = list(dict.fromkeys(name for record in recent for name in names(record) if name))
            if known and not any(map(_by_name(key, mask).matches, recent)):
                instead = did_you_mean(mask, known) or f"; the latest records have {format_names(known, 6)}"
                return f"no record fits --{key} {mask}{instead}"
    return "no record fits" + (f"; the latest is of {max(record.time for record in recent)}" if recent else "")


def unread_messages(unread: Sequence[UnreadRange]) -> list[str]:
    """Return a message for each thing that was not read."""
    return [NOT_READ_PREFIX + message for message in unread_summary(unread)]


def unread_summary(unread: Sequence[UnreadRange]) -> list[str]:
    """Name the first things that were not read, and count the others."""
    more = [f"{len(unread) - _MAX_UNREAD_SHOWN:,} more"] if len(unread) > _MAX_UNREAD_SHOWN else []
    return [*(each.what for each in unread[:_MAX_UNREAD_SHOWN]), *more]


def print_notice(text: str) -> None:
    """Print a notice to standard error, where programs that read the output do not see it."""
    print(f"enforcer: {for_terminal(text, 2048)}", file=sys.stderr, flush=True)
