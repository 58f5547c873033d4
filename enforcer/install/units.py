# SPDX-License-Identifier: GPL-2.0-or-later
"""Queries to the running systemd that an installation needs."""

from __future__ import annotations

import os
import shlex
import subprocess
from pathlib import Path

from enforcer.util.manual import manual_page

NOT_REQUIRES = f"require enforcer-prepare@ instead ({manual_page('installing')}), and run systemctl daemon-reload"
RESTART = "for unit in enforcer-revoker enforcer-keeper enforcerd; do systemctl try-restart $unit; done"


def has_systemd() -> bool:
    """Return True if systemd runs this system.

    In a chroot it does not, and the gate in the kernel is another system's.
    """
    return Path("/run/systemd/system").is_dir() and subprocess.call(["systemd-detect-virt", "-q", "--chroot"]) != 0


def requiring(unit: str) -> list[str]:
    """Active units that a stop or restart of this one spreads to. The manual of 0.1.0 asked for such fstab entries."""
    command = ["systemctl", "show", "--value", "-p", "RequiredBy,BoundBy", unit]
    names = shlex.split(os.fsdecode(subprocess.run(command, capture_output=True).stdout))  # it quotes as a shell does
    return [name for name in names if not subprocess.call(["systemctl", "-q", "is-active", "--", name])]
