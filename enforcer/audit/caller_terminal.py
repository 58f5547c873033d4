# SPDX-License-Identifier: GPL-2.0-or-later
"""Notify a refused caller of the reason, in one line on its own terminal.

mount(8) can only print what errno says, and EBUSY says "already mounted or mount point busy". So the line goes to the
caller's standard error, if that is a terminal. The process belongs to somebody else: it is held by a descriptor of its
/proc directory (a pid that was reused meanwhile gives ESRCH), its start time is compared, and its fd 2 is inspected
through O_PATH before it is opened: opening anything but a terminal could arm a watchdog or wake a tape drive. We may
open any terminal, and the caller may not: so nothing is written unless its own descriptor is open for writing. The
result is ignored: whoever does not read it can ask ``enforcer explain``.
"""

from __future__ import annotations

import os
import stat
from datetime import tzinfo
from pathlib import Path
from typing import Final

from enforcer.audit.read.view import AuditRecord
from enforcer.audit.sentence import describe_record
from enforcer.linux.files.file_stat import cached_stat
from enforcer.linux.processes import process
from enforcer.util.escape import for_terminal

_PROC = Path("/proc")
_LIMIT = 640
# Documentation/admin-guide/devices.txt: tty and ttyS, USB ACM, pseudo terminals, USB and on-chip serial, hvc.
_TTY_MAJORS: Final = frozenset({4, 166, 188, 204, 229, *range(136, 144)})
_CONSOLE: Final = (5, 1)  # not the rest of major 5: /dev/ptmx would open a new terminal


def format_refusal(record: AuditRecord, zone: tzinfo | None = None) -> str:
    """Format the line for the caller: escaped, and ending in the command that shows more."""
    text = f"enforcer: {describe_record(record, zone)}."
    if record.id:
        text += f" Event {record.id}: enforcer explain {record.id}"
    return for_terminal(text, _LIMIT)


def start_ticks(task: int, proc: Path = _PROC) -> int:
    """Return a task's start time (field 22 of its stat); 0 if it is gone. Call it while it waits."""
    try:
        return process.stat(task, proc).start_ticks
    except (OSError, ValueError):
        return 0


def notify_caller(task: int, started: int, text: str, *, proc: Path = _PROC) -> bool:
    """Write one line to fd 2 of ``task``, if that is a terminal and the task started at ``started``.

    ``task`` is a pid or tid. Never raises and never waits for output to drain; True if something was written. Opening a
    serial line may wait for its lock: call it from a worker thread.
    """
    try:
        directory = os.open(proc / str(task), os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        return _write_to_stderr(directory, started, text)
    except (OSError, ValueError):
        return False
    finally:
        os.close(directory)


def _write_to_stderr(directory: int, started: int, text: str) -> bool:
    fd = os.open("stat", os.O_RDONLY | os.O_CLOEXEC, dir_fd=directory)
    try:
        if not started or process.parse_stat(os.read(fd, 4096)).start_ticks != started:
            return False
    finally:
        os.close(fd)
    path_fd = os.open("fd/2", os.O_PATH | os.O_CLOEXEC, dir_fd=directory)
    try:
        if not _is_terminal(cached_stat(path_fd)) or not _is_open_for_writing(directory, path_fd):
            return False
        # Through our own descriptor: what was inspected is what is opened, whatever becomes of their fd 2.
        fd = os.open(f"/proc/self/fd/{path_fd}", os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC)
    finally:
        os.close(path_fd)
    try:
        if not os.isatty(fd):
            return False
        return os.write(fd, for_terminal(text, _LIMIT).encode("utf-8", "replace") + b"\r\n") > 0
    finally:
        os.close(fd)


def _is_open_for_writing(directory: int, path_fd: int) -> bool:
    """Return True if fd 2 in this /proc directory is open for writing, and is our ``path_fd``.

    It may have changed since that was opened, so mount and inode are compared. With O_PATH the access mode is 0.
    """
    fd = os.open("fdinfo/2", os.O_RDONLY | os.O_CLOEXEC, dir_fd=directory)
    try:
        theirs = _parse_fdinfo(os.read(fd, 4096))
    finally:
        os.close(fd)
    ours = _parse_fdinfo(Path(f"/proc/self/fdinfo/{path_fd}").read_bytes())
    if any(theirs.get(name) != ours.get(name) for name in (b"mnt_id", b"ino")):
        return False
    return int(theirs.get(b"flags", b"0"), 8) & os.O_ACCMODE in (os.O_WRONLY, os.O_RDWR)


def _parse_fdinfo(info: bytes) -> dict[bytes, bytes]:
    """Parse a file in the format of proc_pid_fdinfo(5)."""
    return {name: value.strip() for name, _, value in (line.partition(b":") for line in info.split(b"\n"))}


def _is_terminal(status: os.stat_result) -> bool:
    if not stat.S_ISCHR(status.st_mode):
        return False
    major, minor = os.major(status.st_rdev), os.minor(status.st_rdev)
    return major in _TTY_MAJORS or (major, minor) == _CONSOLE
