# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``witness``: trace the system calls, and compare the audit log with them.

The witness is a program of its own (tools/shipped/witness; in an installed package it lies beside these modules) that
shares no code with the rest and runs under Debian's interpreter, where BCC is. Here it is only started, its lines are
drawn, and its judgement is passed on.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

import enforcer
from enforcer.audit import log_file
from enforcer.audit.read.log_reader import LogReader
from enforcer.audit.read.unread import UnreadRange, exit_status
from enforcer.audit.read.view import AuditRecord
from enforcer.cli.viewer import log_selection
from enforcer.frontend.output import Output
from enforcer.linux import distribution
from enforcer.linux.presence import exists
from enforcer.util.errors import EnforcerError, Exit, NotRunning, PrerequisiteMissing, UsageError
from enforcer.util.escape import PATH_LIMIT, for_terminal

if TYPE_CHECKING:
    from types import FrameType

PYTHON: Final = Path("/usr/bin/python3")  # python3-bpfcc is made for this one
_SEEN_HINT: Final = "enforcer witness --json >FILE, and later: enforcer witness --seen FILE --compare"
RECORD_DELAY_S = 1.5  # a record may follow its call by that much


def run(options: Namespace, output: Output) -> int:
    place = witness_dir()
    if options.seconds is not None and not 0 < options.seconds < float("inf"):
        raise UsageError("--seconds takes more than 0 seconds", hint="without it, Ctrl-C ends the watch")
    if options.compare:
        (options.compare,) = log_selection.paths_of(None if options.compare is True else [options.compare])
    if options.compare and not (exists(options.compare) or _has_rotated(options.compare)):
        raise EnforcerError(
            f"there is no audit log at {for_terminal(str(options.compare))}",
            hint="is enforcerd running? (systemctl status enforcerd); --compare AUDITLOG names another",
        )
    if options.seen:
        if not options.compare:
            raise UsageError("--seen requires --compare", hint=_SEEN_HINT)
        if options.seconds is not None:
            raise UsageError("--seen watches nothing, so --seconds has no effect with it", hint=_SEEN_HINT)
        if not options.seen.is_file():
            raise EnforcerError(
                f"there is no file {for_terminal(str(options.seen))}", hint="enforcer witness --json >FILE writes one"
            )
        return _compare(place, options.seen, options, output)
    if options.compare is None:
        return _watch(place, options, output, None)
    if options.compare.is_file():
        next(log_file.lines(options.compare), None)  # a log that cannot be read is reported now, not after an hour
    with tempfile.NamedTemporaryFile("w", prefix="witness-", suffix=".jsonl") as seen:
        code = _watch(place, options, output, Path(seen.name))
        if code != Exit.OK:
            return code
        time.sleep(RECORD_DELAY_S)
        return _compare(place, Path(seen.name), options, output)


def witness_dir() -> Path:
    """Return the witness's directory: package data if installed, otherwise in the checkout."""
    package = Path(enforcer.__file__).parent
    for place in (package / "witness", package.parent / "tools/shipped/witness"):
        if (place / "watch.py").exists():
            return place
    raise PrerequisiteMissing("the witness is not part of this installation", hint="reinstall mount-enforcer")


def _watch(place: Path, options: Namespace, output: Output, keep: Path | None) -> int:
    """Run the witness to its end, show and keep its output, and return its exit code."""
    command = [str(PYTHON), "-I", str(place / "watch.py")]
    if options.seconds is not None:
        command += ["--seconds", str(options.seconds)]
    show = _JsonPrinter(output) if options.json else _TablePrinter(output)
    try:
        child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, errors="backslashreplace")
    except FileNotFoundError as error:
        hint = distribution.install_command("python3", "python3-bpfcc")
        raise PrerequisiteMissing(f"there is no {PYTHON}", hint=hint) from error
    assert child.stdout is not None
    with child, _forward_signals(child), (keep or Path(os.devnull)).open("w") as kept:
        for line in child.stdout:
            try:
                entry = json.loads(line)
            except ValueError:  # a remark of BCC's
                sys.stderr.write(for_terminal(line.rstrip("\n"), PATH_LIMIT) + "\n")
                continue
            kept.write(line)
            show.line(entry)
    if child.returncode < 0:
        raise NotRunning(f"the witness was ended by signal {-child.returncode}", hint="start it again")
    return child.returncode


@contextmanager
def _forward_signals(child: subprocess.Popen[str]) -> Iterator[None]:
    """Pass stop signals on to the witness, so that its last lines are still read."""

    def end(_number: int, _frame: FrameType | None) -> None:
        child.send_signal(signal.SIGINT)

    before = {number: signal.signal(number, end) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _compare(place: Path, seen: Path, options: Namespace, output: Output) -> int:
    """Compare a log and its rotated files with what was traced. Return 0 if they agree."""
    with tempfile.NamedTemporaryFile(prefix="audit-", suffix=".jsonl") as log:
        unread = _unpack(options.compare, seen, log)
        flags = ["--json"] * options.json + ["--incomplete"] * bool(unread)
        command = [sys.executable, "-I", str(place / "compare.py"), *flags, str(seen), log.name]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, errors="backslashreplace")
    for line in done.stdout.splitlines():
        if options.json:
            entry = json.loads(line)
            output.json({**entry, "ok": entry["ok"] and not unread, "unread": [each.as_json() for each in unread]})
        else:
            output.line(line)
    for sentence in log_selection.unread_messages(unread):
        log_selection.print_notice(sentence)
    return done.returncode or exit_status(unread, found=False)


def _has_rotated(log: Path) -> bool:
    return log.parent.is_dir() and log_file.files(log) != [log]


def _unpack(log: Path, seen: Path, into: IO[bytes]) -> list[UnreadRange]:
    """Write each record of a log once, and return what was not read since the watch began."""
    watched = (x for x in map(AuditRecord.parse, log_file.lines(seen)) if x and x.kind == "begin")
    begin, reading, since = next(watched, None), LogReader(), None
    for batch in reading.batches(log):
        into.writelines(text + b"\n" for text, _ in batch)
        for text, head in batch:
            if begin and head.boot_id == begin.boot_id and (record := AuditRecord.parse(text)):
                since = record.when if record.boot_ns <= begin.boot_ns else since
    into.flush()
    return reading.unread(since + timedelta(milliseconds=1) if since else None)


class _JsonPrinter:
    def __init__(self, output: Output) -> None:
        self._output = output

    def line(self, line: dict[str, object]) -> None:
        self._output.json(line)


class _TablePrinter:
    def __init__(self, output: Output) -> None:
        self._output = output

    def line(self, line: dict[str, object]) -> None:
        from enforcer.cli.views import witness_table

        width = self._output.console.width
        self._output.draw(*witness_table.row(line, width))
