# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks if the gate is switched off, and how its daemon can be started in this boot."""

from __future__ import annotations

import os

OFF = "run/enforcer/off"


def is_off(root: str | os.PathLike[str] = "/") -> bool:
    """Return True from ``enforcer off`` until ``enforcer on`` or the next boot."""
    return os.access(f"{os.fspath(root)}/{OFF}", os.F_OK)  # pathlib would slow the start of every command


def booted_off(root: str | os.PathLike[str] = "/") -> bool:
    """Return True if systemd skips our units in this boot.

    It heeds any ``enforcer=off``, also a quoted one.
    """
    try:
        with open(f"{os.fspath(root)}/proc/cmdline", "rb") as line:
            return b"enforcer=off" in line.read().translate(None, b"\"'").split()
    except OSError:
        return False


def start_advice(root: str | os.PathLike[str] = "/", *, usual: str = "systemctl start enforcerd") -> str:
    """Return the hint on how to start this node's daemon.

    It is ``usual``, unless systemd would skip the unit.
    """
    if booted_off(root):
        return "reboot without enforcer=off"
    return "enforcer on" if is_off(root) else usual
