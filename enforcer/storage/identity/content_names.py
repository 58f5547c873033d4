# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the content names of disks from the daemon's file (``daemon/contents/record_file.py``)."""

from __future__ import annotations

import json
from pathlib import Path


def file_in(state_dir: str) -> Path:
    return Path(state_dir, "contents.json")


def read(state_dir: str) -> dict[str, str]:
    """Return the content names by hardware name; none if the file cannot be read."""
    try:
        disks = json.loads(file_in(state_dir).read_bytes())["disks"]
        names = {str(each["lun"]): str(each["name"]) for each in reversed(disks)}  # absent disks are the last
    except (OSError, ValueError, LookupError, TypeError):
        return {}
    return {lun: name for lun, name in names.items() if name}
