# SPDX-License-Identifier: GPL-2.0-or-later
"""Which logs and which of their records a command line means."""

from __future__ import annotations

import contextlib
import os
import sys
from argparse import Namespace
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.audit import reader
from enforcer.audit.log_file import files, is_pipe
from enforcer.audit.parts import Part
from enforcer.audit.view import Record
from enforcer.audit.wanted import Wanted, device_names
from enforcer.cli.when import since
from enforcer.model.errors import UsageError
from enforcer.model.escape import for_terminal
from enforcer.model.options import meant

if TYPE_CHECKING:
    from enforcer.audit.line import Line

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
_CLOCK_S = 0.5  # a smaller difference may be the network's


@dataclass(slots=True)
class Logs:
    """``copies`` have no rotated files. ``missing``: nodes whose logs could not be fetched."""

    paths: list[Path]
    copies: list[Path] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def parts(self, wanted: Wanted) -> list[Part]:
        """With the rotated files, each once. Raises EnforcerError."""
        return [
            *(part for path in self.whole() for part in reader.parts_of(path, True, wanted)),
            *map(Part, self.copies),
        ]

    def whole(self) -> list[Path]:
        """Without those that are rotated files of another one."""
        older = {file for path in self.paths for file in files(path) if file != path} if self.paths[1:] else set()
        return [path for path in self.paths if path not in older]


@contextlib.contextmanager
def logs_of(options: Namespace, begin: datetime | None) -> Iterator[Logs]:
    """Those of other nodes are there from ``begin`` on. Raises EnforcerError."""
    logs = Logs(list({os.path.realpath(path): path for path in options.file or [reader.LOG]}.values()))
    if not options.cluster:
        yield logs
        return
    import tempfile

    from enforcer.cli.client import Client
    from enforcer.cli.viewer.fetch import fetch

    with tempfile.TemporaryDirectory(prefix="enforcer-") as place:
        for each in fetch(Client(options.socket), begin, Path(place)):
            if each.trouble:
                logs.missing.append(each.node)
                logs.notes.append(f"The log of {each.node} is missing: {each.trouble}")
                continue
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
            raise UsageError("--at says both --since and --until", hint="give either")
        minute = since(at, now, "--at")
        return minute, minute + min(timedelta(minutes=1), datetime.max.replace(tzinfo=minute.tzinfo) - minute)
    begin = since(options.since, now) if options.since else None
    end = since(options.until, now, "--until") if options.until else None
    if begin and end and end < begin:
        what = f"--until is {end:%Y-%m-%d %H:%M}, before --since, which is {begin:%Y-%m-%d %H:%M}"
        raise UsageError(what, hint="give both with their dates")
    return begin, end


def wanted_by(options: Namespace) -> Wanted:
    """Raises UsageError."""
    begin, end = span(options)
    wanted = everything = reader.ALL
    wanted = wanted.by_time(begin) if begin else wanted
    wanted = wanted.by_end(end) if end else wanted
    wanted = wanted.by_any([*map(everything.by_effect, getattr(options, "effect", None) or ())])
    wanted = wanted.by_any([*map(everything.by_pid, getattr(options, "node_pid", None) or ())])
    for key, names in NAMES.items():
        wanted = wanted.by_any([everything.by_names(names, mask) for mask in getattr(options, key, None) or () if mask])
    return wanted


def why_none(options: Namespace, logs: Logs) -> str:
    """That no record fits, and what the latest records have in the place of what was asked for."""
    readable = [path for path in (*logs.paths, *logs.copies) if path.exists() and not is_pipe(path)]
    recent = [record for path in readable for record in reader.last(path, _RECENT)]
    for key, names in NAMES.items():
        for mask in getattr(options, key, None) or ():
            known = list(dict.fromkeys(name for record in recent[::-1] for name in names(record) if name))
            if known and not any(map(reader.ALL.by_names(names, mask).keeps, recent)):
                instead = meant(mask, known) or f"; the latest records have {', '.join(known[:6])}"
                return f"no record fits --{key} {mask}{instead}"
    return "no record fits" + (f"; the latest is of {max(record.time for record in recent)}" if recent else "")


def remark(text: str) -> None:
    """For the person at the terminal; programs that read the output do not see it."""
    print(f"enforcer: {for_terminal(text, 2048)}", file=sys.stderr, flush=True)
