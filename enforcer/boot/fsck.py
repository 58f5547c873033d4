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

from enforcer.boot.fstab.tables import BootLine
from enforcer.boot.systemd import BootSystemd
from enforcer.boot.waiting import LineWaiter
from enforcer.frontend.output import Output
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import text

KEEP_S = 10.0
TRIES = 3  # the daemon may learn only from a refusal that the store has gone
_SHARED = ("gfs2", "ocfs2")


def run_fsck(line: BootLine, device: str, waiting: LineWaiter, systemd: BootSystemd, output: Output) -> int:
    """Run systemd-fsck under the lease, and return 1 if it fails, else 0.

    Raises EnforcerError if the lease is refused, and OSError.
    """
    with _leased(line, device, waiting, output):
        fsck = systemd.start_fsck(device)
        try:
            while fsck.poll() is None:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    fsck.wait(KEEP_S)
                waiting.keep_alive()
        finally:
            fsck.wait()  # at a shutdown it has got the signal too, and may still write
    if fsck.returncode:
        return 1
    waiting.until_ready()  # a check may take hours, and the store may have gone meanwhile
    return 0


@contextlib.contextmanager
def _leased(line: BootLine, device: str, waiting: LineWaiter, output: Output) -> Iterator[None]:
    refused = 0
    while True:
        if denied := text(waiting.until_ready(), "write_denied", 1024):
            output.line(f"fsck may be unable to open {for_terminal(device)}: {denied}")
        if denied or not _needs_exclusive_lease(line, device):
            yield
            return
        try:
            held = os.open(device, os.O_RDWR | os.O_CLOEXEC)
            break
        except OSError as error:
            refused = 0 if text(waiting.outlook(), "waits_for") else refused + 1
            if refused == TRIES:
                message = f"{device} cannot be checked, so {line.target} is not mounted: {error.strerror}"
                raise EnforcerError(message, hint="enforcer explain last") from None
            waiting.pause("its lease")
    try:
        yield
    finally:
        os.close(held)


def _needs_exclusive_lease(line: BootLine, device: str) -> bool:
    """False if the mount may go on without an exclusive lease, or the device is mounted here already."""
    listing = ["lsblk", "--nodeps", "--noheadings", "--raw", "--output", "RO,FSTYPE,MOUNTPOINT", "--", device]
    output = os.fsdecode(subprocess.run(listing, capture_output=True).stdout)
    read_only, fstype, mounted, *_ = (*output.rstrip("\n").split(" "), "", "")
    writable = next((option for option in reversed(line.options) if option in ("ro", "rw")), "rw") == "rw"
    return writable and read_only != "1" and not mounted and not {fstype, line.fstype} & set(_SHARED)
