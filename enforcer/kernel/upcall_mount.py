# SPDX-License-Identifier: GPL-2.0-or-later
"""Ends the upcall connection of a daemon that does not serve it. Whoever waits there gets no answer at once."""

from __future__ import annotations

import logging
import os
import re
from pathlib import Path

from enforcer.kernel.abi import SERVED, UPCALL

log = logging.getLogger(__name__)
CONNECTIONS = Path("/sys/fs/fuse/connections")


def abort(run_dir: Path) -> None:
    """Abort the connection, if there is one. Raises nothing."""
    where = run_dir / UPCALL
    device = _mount_device(where / SERVED) or _mount_device(where)  # the second: a daemon of the first version
    if device is not None:
        switch = CONNECTIONS / str(os.minor(device)) / "abort"
        try:
            switch.write_text("1")
        except OSError as error:
            log.error("%s: %s", switch, error)


def _unescaped(field: bytes) -> bytes:
    """Spaces and the like stand as ``\\040`` in mountinfo (show_mnt_opts, fs/proc_namespace.c)."""
    return re.sub(rb"\\([0-7]{3})", lambda octal: bytes([int(octal[1], 8) & 0xFF]), field)


def _mount_device(where: Path) -> int | None:
    """Device number of the mount at ``where`` without asking the file system itself (proc_pid_mountinfo(5))."""
    wanted = os.fsencode(where)
    found = None
    for line in Path("/proc/self/mountinfo").read_bytes().splitlines():
        fields = line.split()
        if len(fields) > 4 and _unescaped(fields[4]) == wanted:
            major, _, minor = fields[2].partition(b":")
            found = os.makedev(int(major), int(minor))
    return found
