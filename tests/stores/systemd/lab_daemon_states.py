# SPDX-License-Identifier: GPL-2.0-or-later
"""The states of the daemon's unit, played under a systemd of its own (``lab_systemd``)."""

from __future__ import annotations

import subprocess
from pathlib import Path

from enforcer.boot.systemd import BootSystemd


def queued_and_stopped(_where: Path) -> list[bool]:
    """Ask whether the daemon comes while its start waits for another unit, and after a stop."""
    subprocess.run(["systemctl", "start", "--no-block", "enforcerd.service"], check=True)
    queued = BootSystemd().is_daemon_expected()
    subprocess.run(["systemctl", "stop", "enforcerd.service"], check=True)
    return [queued, BootSystemd().is_daemon_expected()]
