# SPDX-License-Identifier: GPL-2.0-or-later
"""Detects a filesystem that is full, out of inodes, over its quota, or read-only."""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import time
from collections.abc import Callable
from pathlib import Path

NO_SPACE_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EROFS)
QUIET_S = 600.0  # a filesystem that has not failed for so long is reported again
RETRY_S = 1.0
_FILES, _BYTES = 12, 16 << 10  # more than any start needs


def find_space_error(error: BaseException | None) -> OSError | None:
    """Return the error or its cause, if that is a lack of space."""
    while error is not None:
        if isinstance(error, OSError) and error.errno in NO_SPACE_ERRNOS:
            return error
        error = error.__cause__
    return None


def probe_space(directory: Path) -> OSError | None:
    """Try to write a few files there. Returns the error if there is no space for them."""
    files = [directory / f".room.{os.urandom(8).hex()}" for _ in range(_FILES)]
    try:
        directory.mkdir(parents=True, exist_ok=True, mode=0o755)
        for file in files:
            file.write_bytes(bytes(_BYTES))
    except OSError as error:
        return find_space_error(OSError(error.errno, error.strerror, str(directory)))
    finally:
        for file in files:
            with contextlib.suppress(OSError):
                file.unlink()
    return None


def predict_space_error(directory: Path, extra: tuple[int, int] = (0, 0)) -> OSError | None:
    """Return what :func:`probe_space` would find, without writing.

    ``extra`` gives the numbers of files and bytes that must fit too.
    """
    try:
        now = os.statvfs(directory)
    except OSError:
        return None
    if now.f_flag & os.ST_RDONLY:
        return OSError(errno.EROFS, "it is read-only", str(directory))
    if now.f_files and now.f_ffree < _FILES + extra[0]:  # a total of 0 means that there is no limit
        return OSError(errno.ENOSPC, "its filesystem is out of inodes", str(directory))
    if now.f_blocks and now.f_bfree * now.f_frsize < _FILES * _BYTES + extra[1]:
        return OSError(errno.ENOSPC, "its filesystem is full", str(directory))
    return None


def wait_for_space_in_unit(error: BaseException) -> None:
    """Wait for the space that a start has lacked, if this is a unit's main process.

    systemd would otherwise start it again and again, each time with a message.
    """
    space_error = find_space_error(error)
    if space_error is not None and space_error.filename and os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid()):
        while probe_space(Path(space_error.filename).parent):
            time.sleep(RETRY_S)


class NoSpaceLogFilter(logging.Filter):
    """Handler filter that passes only the first message about each filesystem without space.

    It removes the traceback.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._failed_s: dict[int, float] = {}  # by the device number of the filesystem

    def filter(self, record: logging.LogRecord) -> bool:
        """Filter by the error that is the record's exception, or one of its arguments."""
        raised = record.exc_info[1] if record.exc_info else None
        errors = (each for each in (raised, *(record.args or ())) if isinstance(each, BaseException))
        space_error = next(filter(None, map(find_space_error, errors)), None)
        if space_error is None:
            return True
        if raised is not None:
            record.msg, record.args, record.exc_info = f"{record.getMessage()}: {space_error}", None, None
        filesystem, now_s = _filesystem_of(space_error), self._clock()
        before_s, self._failed_s[filesystem] = self._failed_s.get(filesystem), now_s
        return before_s is None or now_s - before_s > QUIET_S


def install_log_filter() -> None:
    """Add :class:`NoSpaceLogFilter` to this program's log handlers."""
    for handler in logging.getLogger().handlers:
        handler.addFilter(NoSpaceLogFilter())


def _filesystem_of(error: OSError) -> int:
    path = Path(str(error.filename))
    for place in (path, *path.parents) if error.filename else ():
        with contextlib.suppress(OSError):
            return place.stat().st_dev
    return 0
