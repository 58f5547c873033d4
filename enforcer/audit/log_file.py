# SPDX-License-Identifier: GPL-2.0-or-later
"""Find and read the files of a log. All reads go through ``LogFile``, which counts bytes.

Rotated files belong to the log; ``rotation`` knows their names, and ``decompression`` unpacks them.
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

from enforcer.audit.read.decompression import MAGIC_BYTES, detect_compressor, open_decompressed
from enforcer.audit.read.time_bound import TimeBound
from enforcer.audit.read.view import AuditRecord
from enforcer.audit.rotation import rotation_suffix, sort_oldest_first
from enforcer.linux.presence import exists
from enforcer.util.errors import EnforcerError, PermissionRefused

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

MAX_LINE_BYTES: Final = 4 * 1024 * 1024  # a longer line is damage: no record comes near it
_UTF_16: Final = (b"\xff\xfe{\0", b"\xfe\xff\0{")  # what PowerShell's ">" makes of a log begins so
_BUFFER: Final = 64 * 1024
STDIN: Final = Path("/dev/stdin")
_MAX_PINNED_FILES: Final = 512  # half of the usual limit on open files
_TRIES: Final = 5  # to list a directory in which logrotate is at work
_FRESH_S, _PAUSE_S, _PAUSES = 2.0, 0.02, 10  # a file that has changed so lately may be in the middle of a write


class DamagedLogFile(EnforcerError):
    """A compressed file is truncated or corrupt. The lines before the damage were read."""


class _PinnedPath(PosixPath):
    """A path that keeps referring to its file when logrotate renames or removes that."""

    fd = -1

    def __del__(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)


def pin_path(path: Path) -> Path:
    """Pin a path to the file that it names now. Return the plain path if that fails."""
    with contextlib.suppress(OSError):
        found = _PinnedPath(path)
        found.fd = os.open(path, os.O_PATH)
        if found.fd < _MAX_PINNED_FILES and _path_to_open(found).is_file():
            return found
    return path


def _path_to_open(path: Path) -> Path:
    return Path(f"/proc/self/fd/{path.fd}") if isinstance(path, _PinnedPath) and path.fd >= 0 else path


class LogFile(io.FileIO):
    """A raw log file. ``bytes_read`` counts for all instances, and shows what a command costs."""

    bytes_read: ClassVar[int] = 0

    def readinto(self, buffer: WriteableBuffer, /) -> int | None:
        count = super().readinto(buffer)
        LogFile.bytes_read += count or 0
        return count


def open_raw(path: Path, buffer: int = _BUFFER) -> io.BufferedReader:
    """Open a file without decompressing it. Raises EnforcerError."""
    try:
        # A socket, or the pipe of another user, cannot be reopened.
        return io.BufferedReader(LogFile(os.dup(0) if path == STDIN and is_pipe(path) else _path_to_open(path)), buffer)
    except OSError as error:
        raise read_error(path, error) from error


def files(path: Path) -> list[Path]:
    """List the log with its rotated files and copies, oldest first. Raises EnforcerError."""
    return [Path(file) for file in pinned_files(path)]


def has_files(path: Path) -> bool:
    """Return True if the log or a rotated file exists.

    The directory may be missing. Raises EnforcerError, OSError.
    """
    return exists(path) or (exists(path.parent) and exists(files(path)[0]))


def pinned_files(path: Path) -> list[Path]:
    """List the log's files as pinned paths, so that a rotation during the read changes nothing."""
    found: list[Path] = []
    for _ in range(_TRIES):
        listed = _list_inodes(path)
        found[:] = []
        found += [pin_path(path.with_name(name)) for name in sorted(listed, key=lambda name: name != path.name)]
        if listed == _list_inodes(path):
            break
    others = sort_oldest_first(path, [file for file in found if file != path], _age_key)
    return [*others, *(file for file in found if file == path)] or [path]


def _list_inodes(path: Path) -> dict[str, int]:
    """Return the names of the log's files, with their inodes."""
    if exists(path) and is_pipe(path):
        return {}
    try:
        with os.scandir(path.parent) as entries:
            ours = (each for each in entries if each.name == path.name or rotation_suffix(path, each.name))
            return {each.name: each.inode() for each in ours if each.is_file() or each.is_symlink()}
    except OSError as error:
        raise read_error(path, error) from error


def _age_key(path: Path) -> tuple[str, int]:
    """Return a sort key that grows along a log, even where its clock was set back."""
    with contextlib.suppress(EnforcerError), contextlib.closing(lines(path)) as source:
        for record in filter(None, map(AuditRecord.parse, islice(source, 8))):
            promise = TimeBound.from_record(record.raw)
            return max(record.time, promise.latest if promise else ""), record.seq
    with contextlib.suppress(OSError):
        return datetime.fromtimestamp(_path_to_open(path).stat().st_mtime, UTC).isoformat(), 0
    return "", 0


def first_line(path: Path) -> bytes:
    """Return the first line of a file; empty if it has none, is a pipe, or cannot be read."""
    with contextlib.suppress(EnforcerError), contextlib.closing(lines(path)) as source:
        return b"" if is_pipe(path) else next(source, b"")
    return b""


def line_number_at(path: Path, offset: int) -> int:
    """Return the number of the line that starts at an offset of a plain file."""
    number = 1
    if offset:
        with contextlib.suppress(EnforcerError, OSError), open_raw(path) as file:
            while block := file.read(min(_BUFFER, offset - file.tell())):
                number += block.count(b"\n")
    return number


def lines(path: Path, offset: int = 0) -> Generator[bytes, None, None]:
    """Yield a file's lines from an offset, each with its newline if any. Raises EnforcerError."""
    try:
        with open_raw(path) as raw, raw if is_plain(path) else open_decompressed(raw, str(path)) as file:
            if file.peek(4)[:4] in _UTF_16:
                yield from _from_utf_16(file)
                return
            if file.seekable():
                file.seek(offset)
            else:
                file.read(offset)
            while text := next_line(file):
                yield text
    except EOFError as error:
        raise DamagedLogFile(f"{path} cannot be read to its end: {error}") from error
    except OSError as error:
        raise read_error(path, error) from error


def settled_size(file: io.BufferedReader) -> int:
    """Return a plain file's size once a line that is being written has ended.

    A reader can see a part of a write(2).
    """
    for _ in range(_PAUSES):
        found = os.fstat(file.fileno())
        size = found.st_size
        if not size or abs(time.time() - found.st_mtime) > _FRESH_S or os.pread(file.fileno(), 1, size - 1) == b"\n":
            break
        time.sleep(_PAUSE_S)
    return size


def next_line(file: io.BufferedReader, prefix: bytes = b"") -> bytes:
    """Read on from ``prefix`` to the end of the line, even if it is still being written."""
    text = prefix + file.readline(MAX_LINE_BYTES)
    if text and not text.endswith(b"\n") and len(text) - len(prefix) < MAX_LINE_BYTES and file.seekable():
        settled_size(file)
        text += file.readline(MAX_LINE_BYTES)
    return text


def _from_utf_16(file: io.BufferedReader) -> Iterator[bytes]:
    text = io.TextIOWrapper(file, "utf-16", errors="replace", newline="\n")
    while line := text.readline(MAX_LINE_BYTES):
        yield line.encode("utf-8", "replace")


def is_pipe(path: Path) -> bool:
    """Return True if the file can be read only once. Raises EnforcerError."""
    try:
        return not stat.S_ISREG(_path_to_open(path).stat().st_mode)
    except OSError as error:
        raise read_error(path, error) from error


def is_plain(path: Path) -> bool:
    """Return True for a regular file that is neither compressed nor in UTF-16.

    Such a file can be read from its end. Raises EnforcerError.
    """
    if is_pipe(path):
        return False
    with open_raw(path, MAGIC_BYTES) as file:
        head = file.read(MAGIC_BYTES)
    return head[:4] not in _UTF_16 and detect_compressor(head, path.name) is None


def read_error(path: Path, error: Exception) -> EnforcerError:
    """Build the error for a log, or a part of it, that cannot be read."""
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
