# SPDX-License-Identifier: GPL-2.0-or-later
"""Aborts the upcall connection of a daemon that does not serve it.

All waiting callers then get "no answer" at once.
"""

from __future__ import annotations

import logging
import os
from pathlib import Path

from enforcer.kernel.abi import SERVED, UPCALL
from enforcer.linux import mountinfo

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


def _mount_device(where: Path) -> int | None:
    """Find the device number of the uppermost mount at ``where``, without asking its filesystem."""
    wanted = os.fsencode(where)
    found = [os.makedev(mount.major, mount.minor) for mount in mountinfo.read() if mount.target == wanted]
    return found[-1] if found else None
