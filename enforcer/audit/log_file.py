# SPDX-License-Identifier: GPL-2.0-or-later
"""The files of a log, and the bytes in them. Everything that reads a log reads through ``LogFile``, which counts.

Rotated files belong to the log; ``rotation`` knows their names, and ``packers`` unpacks them.
"""

from __future__ import annotations

import contextlib
import io
import os
import stat
import time
from collections.abc import Generator, Iterator
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path, PosixPath
from typing import TYPE_CHECKING, ClassVar, Final

from enforcer.audit.read.before import Before
from enforcer.audit.read.packers import HEAD, packer_of, unpacked
from enforcer.audit.read.view import Record
from enforcer.audit.rotation import ending, in_order
from enforcer.linux.presence import exists
from enforcer.util.errors import EnforcerError, PermissionRefused

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

MOST_LINE: Final = 4 * 1024 * 1024  # a longer line is damage: no record comes near it
_UTF_16: Final = (b"\xff\xfe{\0", b"\xfe\xff\0{")  # what PowerShell's ">" makes of a log begins so
_BUFFER: Final = 64 * 1024
STDIN: Final = Path("/dev/stdin")
_MOST_HELD: Final = 512  # half of the usual limit on open files
_TRIES: Final = 5  # to list a directory in which logrotate is at work
_FRESH_S, _PAUSE_S, _PAUSES = 2.0, 0.02, 10  # a file that has changed so lately may be in the middle of a write


class Damaged(EnforcerError):
    """A packed file ends early, or its data is wrong. The lines before that place were read."""


class _Held(PosixPath):
    """A name that stays with its file when logrotate renames or removes that."""

    fd = -1

    def __del__(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)


def held(path: Path) -> Path:
    """The same name, tied to the file that has it now. It stays a plain name if that cannot be done."""
    with contextlib.suppress(OSError):
        found = _Held(path)
        found.fd = os.open(path, os.O_PATH)
        if found.fd < _MOST_HELD and _source(found).is_file():
            return found
    return path


def _source(path: Path) -> Path:
    return Path(f"/proc/self/fd/{path.fd}") if isinstance(path, _Held) and path.fd >= 0 else path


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
        # A socket, or the pipe of another user, cannot be opened anew.
        return io.BufferedReader(LogFile(os.dup(0) if path == STDIN and is_pipe(path) else _source(path)), buffer)
    except OSError as error:
        raise cannot_read(path, error) from error


def files(path: Path) -> list[Path]:
    """The log with its rotated files and copies, oldest first. Raises EnforcerError."""
    return [Path(file) for file in held_files(path)]


def has_files(path: Path) -> bool:
    """Say whether the log or a rotated file is there. The directory may be missing. Raises EnforcerError, OSError."""
    return exists(path) or (exists(path.parent) and exists(files(path)[0]))


def held_files(path: Path) -> list[Path]:
    """The same files as they are at one moment: a rotation while they are read changes nothing."""
    found: list[Path] = []
    for _ in range(_TRIES):
        listed = _listed(path)
        found[:] = []
        found += [held(path.with_name(name)) for name in sorted(listed, key=lambda name: name != path.name)]
        if listed == _listed(path):
            break
    others = in_order(path, [file for file in found if file != path], _age)
    return [*others, *(file for file in found if file == path)] or [path]


def _listed(path: Path) -> dict[str, int]:
    """The names of the log's files, with their inodes."""
    if exists(path) and is_pipe(path):
        return {}
    try:
        with os.scandir(path.parent) as entries:
            ours = (each for each in entries if each.name == path.name or ending(path, each.name))
            return {each.name: each.inode() for each in ours if each.is_file() or each.is_symlink()}
    except OSError as error:
        raise cannot_read(path, error) from error


def _age(path: Path) -> tuple[str, int]:
    """A key that grows along a log, also where its clock was set back."""
    with contextlib.suppress(EnforcerError), contextlib.closing(lines(path)) as source:
        for record in filter(None, map(Record.parse, islice(source, 8))):
            promise = Before.of(record.raw)
            return max(record.time, promise.latest if promise else ""), record.seq
    with contextlib.suppress(OSError):
        return datetime.fromtimestamp(_source(path).stat().st_mtime, UTC).isoformat(), 0
    return "", 0


def first_line(path: Path) -> bytes:
    """The first line of a file; empty if it has none, is a pipe, or cannot be read."""
    with contextlib.suppress(EnforcerError), contextlib.closing(lines(path)) as source:
        return b"" if is_pipe(path) else next(source, b"")
    return b""


def line_at(path: Path, place: int) -> int:
    """The number of the line that begins at a place of a plain file."""
    number = 1
    if place:
        with contextlib.suppress(EnforcerError, OSError), opened(path) as file:
            while block := file.read(min(_BUFFER, place - file.tell())):
                number += block.count(b"\n")
    return number


def lines(path: Path, place: int = 0) -> Generator[bytes, None, None]:
    """The lines of one file from a place on, each with its newline if it has one. Raises EnforcerError."""
    try:
        with opened(path) as raw, raw if is_plain(path) else unpacked(raw, str(path)) as file:
            if file.peek(4)[:4] in _UTF_16:
                yield from _from_utf_16(file)
                return
            if file.seekable():
                file.seek(place)
            else:
                file.read(place)
            while text := next_line(file):
                yield text
    except EOFError as error:
        raise Damaged(f"{path} cannot be read to its end: {error}") from error
    except OSError as error:
        raise cannot_read(path, error) from error


def settled_size(file: io.BufferedReader) -> int:
    """The size of a plain file, once a line that is being written has ended: a reader can see a part of a write(2)."""
    for _ in range(_PAUSES):
        found = os.fstat(file.fileno())
        size = found.st_size
        if not size or abs(time.time() - found.st_mtime) > _FRESH_S or os.pread(file.fileno(), 1, size - 1) == b"\n":
            break
        time.sleep(_PAUSE_S)
    return size


def next_line(file: io.BufferedReader, begun: bytes = b"") -> bytes:
    """Read on from ``begun`` to the end of a line, also of one that is being written."""
    text = begun + file.readline(MOST_LINE)
    if text and not text.endswith(b"\n") and len(text) - len(begun) < MOST_LINE and file.seekable():
        settled_size(file)
        text += file.readline(MOST_LINE)
    return text


def _from_utf_16(file: io.BufferedReader) -> Iterator[bytes]:
    text = io.TextIOWrapper(file, "utf-16", errors="replace", newline="\n")
    while line := text.readline(MOST_LINE):
        yield line.encode("utf-8", "replace")


def is_pipe(path: Path) -> bool:
    """Whether it can be read only once. Raises EnforcerError."""
    try:
        return not stat.S_ISREG(_source(path).stat().st_mode)
    except OSError as error:
        raise cannot_read(path, error) from error


def is_plain(path: Path) -> bool:
    """Whether it can be read from its end: a file on a disk, neither packed nor in UTF-16. Raises EnforcerError."""
    if is_pipe(path):
        return False
    with opened(path, HEAD) as file:
        head = file.read(HEAD)
    return head[:4] not in _UTF_16 and packer_of(head, path.name) is None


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
