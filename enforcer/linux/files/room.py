# SPDX-License-Identifier: GPL-2.0-or-later
"""A filesystem that takes no more: it is full, out of inodes, over its quota, or read-only."""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import time
from collections.abc import Callable
from pathlib import Path

NO_ROOM = (errno.ENOSPC, errno.EDQUOT, errno.EROFS)
QUIET_S = 600.0  # a filesystem that has not failed for so long is reported anew
AGAIN_S = 1.0
_FILES, _BYTES = 12, 16 << 10  # more than any start needs


def lack_in(error: BaseException | None) -> OSError | None:
    """The error or its cause, if that is a lack of room."""
    while error is not None:
        if isinstance(error, OSError) and error.errno in NO_ROOM:
            return error
        error = error.__cause__
    return None


def lack_at(directory: Path) -> OSError | None:
    """Try to write a few files there. Returns the error if there is no room for them."""
    files = [directory / f".room.{os.urandom(8).hex()}" for _ in range(_FILES)]
    try:
        directory.mkdir(parents=True, exist_ok=True, mode=0o755)
        for file in files:
            file.write_bytes(bytes(_BYTES))
    except OSError as error:
        return lack_in(OSError(error.errno, error.strerror, str(directory)))
    finally:
        for file in files:
            with contextlib.suppress(OSError):
                file.unlink()
    return None


def shortage(directory: Path, besides: tuple[int, int] = (0, 0)) -> OSError | None:
    """Tell what :func:`lack_at` would find, but write nothing. ``besides``: so many files and bytes must fit too."""
    try:
        now = os.statvfs(directory)
    except OSError:
        return None
    if now.f_flag & os.ST_RDONLY:
        return OSError(errno.EROFS, "it is read-only", str(directory))
    if now.f_files and now.f_ffree < _FILES + besides[0]:  # a total of 0 means that there is no limit
        return OSError(errno.ENOSPC, "its filesystem is out of inodes", str(directory))
    if now.f_blocks and now.f_bfree * now.f_frsize < _FILES * _BYTES + besides[1]:
        return OSError(errno.ENOSPC, "its filesystem is full", str(directory))
    return None


def wait_in_unit(error: BaseException) -> None:
    """Wait for the room that a start has lacked. systemd would start it again and again, each time with a message."""
    lack = lack_in(error)
    if lack is not None and lack.filename and os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid()):
        while lack_at(Path(lack.filename).parent):
            time.sleep(AGAIN_S)


class OneLine(logging.Filter):
    """For a handler: of all messages about one filesystem without room, the first passes, without its traceback."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._failed_s: dict[int, float] = {}  # by the device number of the filesystem

    def filter(self, record: logging.LogRecord) -> bool:
        """Judge the error that is the record's exception, or one of its arguments."""
        raised = record.exc_info[1] if record.exc_info else None
        errors = (each for each in (raised, *(record.args or ())) if isinstance(each, BaseException))
        lack = next(filter(None, map(lack_in, errors)), None)
        if lack is None:
            return True
        if raised is not None:
            record.msg, record.args, record.exc_info = f"{record.getMessage()}: {lack}", None, None
        filesystem, now_s = _filesystem(lack), self._clock()
        before_s, self._failed_s[filesystem] = self._failed_s.get(filesystem), now_s
        return before_s is None or now_s - before_s > QUIET_S


def tell_once() -> None:
    """Put :class:`OneLine` before this program's log."""
    for handler in logging.getLogger().handlers:
        handler.addFilter(OneLine())


def _filesystem(error: OSError) -> int:
    path = Path(str(error.filename))
    for place in (path, *path.parents) if error.filename else ():
        with contextlib.suppress(OSError):
            return place.stat().st_dev
    return 0
