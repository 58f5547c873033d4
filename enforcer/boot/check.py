# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs systemd's fsck under the lease of its device.

systemd-fsck reports success if fsck could not open the device, and the mount that follows may be permitted. So the
device is opened for writing first, and stays open until the check has ended.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator

from enforcer.boot.fstab.tables import Line
from enforcer.boot.systemd import Systemd
from enforcer.boot.waiting import Waiting
from enforcer.frontend.output import Output
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import text

KEEP_S = 10.0
TRIES = 3  # the daemon may learn only from a refusal that the store has gone
_SHARED = ("gfs2", "ocfs2")


def check(line: Line, device: str, waiting: Waiting, systemd: Systemd, output: Output) -> int:
    """Returns the exit status of systemd-fsck. Raises EnforcerError if the lease is refused, and OSError."""
    with _leased(line, device, waiting, output):
        fsck = systemd.start_fsck(device)
        try:
            while fsck.poll() is None:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    fsck.wait(KEEP_S)
                waiting.keep()
        finally:
            fsck.wait()  # at a shutdown it has got the signal too, and may still write
    if fsck.returncode:
        return 1
    waiting.until_ready()  # a check may take hours, and the store may have gone meanwhile
    return 0


@contextlib.contextmanager
def _leased(line: Line, device: str, waiting: Waiting, output: Output) -> Iterator[None]:
    refused = 0
    while True:
        if denied := text(waiting.until_ready(), "write_denied", 1024):
            output.line(f"fsck may be unable to open {for_terminal(device)}: {denied}")
        if denied or not _needs_it_alone(line, device):
            yield
            return
        try:
            held = os.open(device, os.O_RDWR | os.O_CLOEXEC)
            break
        except OSError as error:
            refused = 0 if text(waiting.outlook(), "waits_for") else refused + 1
            if refused == TRIES:
                said = f"{device} cannot be checked, so {line.target} is not mounted: {error.strerror}"
                raise EnforcerError(said, hint="enforcer explain last") from None
            waiting.pause("its lease")
    try:
        yield
    finally:
        os.close(held)


def _needs_it_alone(line: Line, device: str) -> bool:
    """False if the mount may go on without an exclusive lease, or the device is mounted here already."""
    listing = ["lsblk", "--nodeps", "--noheadings", "--raw", "--output", "RO,FSTYPE,MOUNTPOINT", "--", device]
    said = os.fsdecode(subprocess.run(listing, capture_output=True).stdout)
    read_only, fstype, mounted, *_ = (*said.rstrip("\n").split(" "), "", "")
    writable = next((option for option in reversed(line.options) if option in ("ro", "rw")), "rw") == "rw"
    return writable and read_only != "1" and not mounted and not {fstype, line.fstype} & set(_SHARED)
