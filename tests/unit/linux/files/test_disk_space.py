# SPDX-License-Identifier: GPL-2.0-or-later
"""The log of a daemon whose filesystem has no room."""

from __future__ import annotations

import errno
import io
import logging
import os
from pathlib import Path

import pytest

from enforcer.linux.files.disk_space import NO_SPACE_ERRNOS, QUIET_S, NoSpaceLogFilter


@pytest.mark.parametrize("number", NO_SPACE_ERRNOS)
def test_one_line_is_logged_until_the_filesystem_has_been_quiet(tmp_path: Path, number: int) -> None:
    out, now_s, log = io.StringIO(), [0.0], logging.Logger("test")
    log.addHandler(logging.StreamHandler(out))
    log.handlers[0].addFilter(NoSpaceLogFilter(lambda: now_s[0]))
    error = OSError(number, os.strerror(number), str(tmp_path / "100%s"))
    for now_s[0] in (0, QUIET_S - 1, QUIET_S + 1, 3 * QUIET_S):
        log.error("round %d failed", now_s[0], exc_info=error)
        log.error("not written: %s", OSError(number, "", str(tmp_path / "not/there")))
    log.error("other: %s", OSError(errno.EIO, "broken", str(tmp_path)))
    *told, other = out.getvalue().splitlines()
    assert told == [f"round 0 failed: {error}", f"round 1800 failed: {error}"] and other.startswith("other: ")
