# SPDX-License-Identifier: GPL-2.0-or-later
"""The files of a log, and the bytes in them. Everything that reads a log reads through ``LogFile``, which counts.

Rotated files belong to the log: logrotate names them ``audit.jsonl.1``, ``audit.jsonl.2.gz`` or
``audit.jsonl-20261122``.
"""

from __future__ import annotations

import gzip
import io
import stat
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar, Final

from enforcer.model.errors import EnforcerError, PermissionRefused

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

MOST_LINE: Final = 4 * 1024 * 1024  # a longer line is damage: no record comes near it
MARK: Final = b"\xef\xbb\xbf"  # a byte-order mark, as editors of Windows put it before the first line
_UTF_16: Final = (b"\xff\xfe{\0", b"\xfe\xff\0{")  # what PowerShell's ">" makes of a log begins so
_BUFFER: Final = 64 * 1024


class LogFile(io.FileIO):
    """A file as the disk has it. ``bytes_read`` counts for all of them: what a command costs shows there."""

    bytes_read: ClassVar[int] = 0

    def readinto(self, buffer: WriteableBuffer, /) -> int | None:
        count = super().readinto(buffer)
        LogFile.bytes_read += count or 0
        return count


def opened(path: Path, buffer: int = _BUFFER) -> io.BufferedReader:
    """The file behind ``path``, not unpacked. Raises EnforcerError."""
    try:
        return io.BufferedReader(LogFile(path), buffer)
    except OSError as error:
        raise cannot_read(path, error) from error


def files(path: Path) -> list[Path]:
    """The log with its rotated files, oldest first."""
    try:
        rotated = [p for p in path.parent.iterdir() if p.name.startswith((path.name + ".", path.name + "-"))]
        rotated.sort(key=lambda p: p.stat().st_mtime_ns)
        names = [p.name[len(path.name) :] for p in rotated]
        if all(_number(name) for name in names):
            rotated.sort(key=lambda p: -_number(p.name[len(path.name) :]))  # copies may all have the same time
        elif all(name.startswith("-") for name in names):
            rotated.sort()
    except OSError as error:
        raise cannot_read(path, error) from error
    return [*rotated, path] if path.exists() or not rotated else rotated


def _number(ending: str) -> int:
    """Of a rotated file: 2 for ``.2.gz``, 0 for a name without one. The oldest file has the highest."""
    first = ending[1:].partition(".")[0]
    return int(first) if ending.startswith(".") and first.isascii() and first.isdigit() else 0


def lines(path: Path, place: int = 0) -> Iterator[bytes]:
    """The lines of one file from a place on, each with its newline if it has one. Raises EnforcerError."""
    try:
        with opened(path) as raw, gzip.open(raw) if path.suffix == ".gz" else raw as file:
            if file.peek(4)[:4] in _UTF_16:
                yield from _from_utf_16(file)
                return
            if place:
                file.seek(place)
            while text := file.readline(MOST_LINE):
                yield text
    except (OSError, EOFError, zlib.error) as error:
        raise cannot_read(path, error) from error


def _from_utf_16(file: io.BufferedReader | gzip.GzipFile) -> Iterator[bytes]:
    text = io.TextIOWrapper(file, "utf-16", errors="replace", newline="\n")
    while line := text.readline(MOST_LINE):
        yield line.encode("utf-8", "replace")


def is_pipe(path: Path) -> bool:
    """Whether it can be read only once. Raises EnforcerError."""
    try:
        return not stat.S_ISREG(path.stat().st_mode)
    except OSError as error:
        raise cannot_read(path, error) from error


def is_plain(path: Path) -> bool:
    """Whether it can be read from its end: a file on a disk, neither packed nor in UTF-16. Raises EnforcerError."""
    if is_pipe(path) or path.suffix == ".gz":
        return False
    with opened(path, 4) as file:
        return file.read(4) not in _UTF_16


def cannot_read(path: Path, error: Exception) -> EnforcerError:
    """What to tell the user when a log, or a part of it, cannot be read."""
    if isinstance(error, PermissionError):
        return PermissionRefused(
            f"you may not read {path}", hint="become root, or join the group that may read it (enforcer)"
        )
    if isinstance(error, FileNotFoundError):
        return EnforcerError(
            f"there is no audit log at {path}",
            hint="is enforcerd running? (systemctl status enforcerd); another file is given by --file",
        )
    return EnforcerError(f"{path} cannot be read: {getattr(error, 'strerror', None) or error}")
