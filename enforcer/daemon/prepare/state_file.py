# SPDX-License-Identifier: GPL-2.0-or-later
"""The file that tells the next daemon of this boot what was prepared, and for whom."""

from __future__ import annotations

import json
import logging
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from enforcer.daemon.prepare.run import Undo
from enforcer.linux.files import atomic_file
from enforcer.model.disks.resource import DevNum

log = logging.getLogger(__name__)
FILE = "prepared.json"
_VERSION = 2


@dataclass(frozen=True, slots=True)
class SavedRun:
    """The saved state of one run."""

    rule: str
    what: str
    undo_after_use: bool
    devices: tuple[DevNum, ...]
    needs: tuple[str, ...]
    undos: tuple[Undo, ...]


def write(file: Path, saved_runs: Sequence[SavedRun]) -> None:
    """Write the file whole, or not at all. It is private, because an argument may be a password. Raises OSError."""
    entries = [{**asdict(saved), "devices": [str(dev) for dev in saved.devices]} for saved in saved_runs]
    if entries or file.exists():
        atomic_file.write(file, json.dumps({"version": _VERSION, "prepared": entries}), mode=0o600)


def read(file: Path) -> list[SavedRun]:
    """Read the saved runs. The list is empty if the file is missing or damaged."""
    try:
        found = json.loads(file.read_text())
        return [_parse_run(entry) for entry in found["prepared"]] if found["version"] == _VERSION else []
    except FileNotFoundError:
        return []
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        log.error("%s cannot be read (%s): what was prepared before is not undone", file, error)
        return []


def _parse_run(entry: dict[str, Any]) -> SavedRun:
    """Parse one entry. A wrong entry raises whatever error it causes."""
    needs = tuple(map(str, entry["needs"]))
    undos = tuple(
        Undo(needs[needs.index(undo["brings"])], tuple(map(str, undo["command"])), float(undo["within_s"]), True)
        for undo in entry["undos"]
    )
    devices = tuple(map(DevNum.parse, entry["devices"]))
    return SavedRun(str(entry["rule"]), str(entry["what"]), bool(entry["undo_after_use"]), devices, needs, undos)
