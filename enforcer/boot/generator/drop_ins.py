# SPDX-License-Identifier: GPL-2.0-or-later
"""Writes into the directories of a systemd generator. It is part of the early copy (see ``generator.py``)."""

from __future__ import annotations

import os
from pathlib import Path


def mask(link: Path) -> None:
    """Hide the link or drop-in of this name that a later directory of systemd holds."""
    link.parent.mkdir(exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(os.devnull)


def drop_in(directory: Path, unit: str, name: str, *settings: str) -> None:
    """Add settings to a unit."""
    place = directory / f"{unit}.d"
    place.mkdir(exist_ok=True)
    text = "\n".join(("# Written by enforcer-fstab-generator", *settings, ""))
    (place / f"60-enforcer-{name}.conf").write_bytes(os.fsencode(text))
