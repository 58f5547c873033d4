# SPDX-License-Identifier: GPL-2.0-or-later
"""The file in which a daemon leaves to the next one of this boot what was prepared, and for whom."""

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
class Kept:
    """What one run has left."""

    rule: str
    what: str
    undo_after_use: bool
    devices: tuple[DevNum, ...]
    needs: tuple[str, ...]
    undos: tuple[Undo, ...]


def write(file: Path, all_kept: Sequence[Kept]) -> None:
    """Write the file whole, or not at all. It is private, because an argument may be a password. Raises OSError."""
    entries = [{**asdict(kept), "devices": [str(dev) for dev in kept.devices]} for kept in all_kept]
    if entries or file.exists():
        atomic_file.write(file, json.dumps({"version": _VERSION, "prepared": entries}), mode=0o600)


def read(file: Path) -> list[Kept]:
    """Nothing if it is not there, or damaged."""
    try:
        found = json.loads(file.read_text())
        return [_kept(entry) for entry in found["prepared"]] if found["version"] == _VERSION else []
    except FileNotFoundError:
        return []
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        log.error("%s cannot be read (%s): what was prepared before is not undone", file, error)
        return []


def _kept(entry: dict[str, Any]) -> Kept:
    """Raises what a wrong entry causes."""
    needs = tuple(map(str, entry["needs"]))
    undos = tuple(
        Undo(needs[needs.index(undo["brings"])], tuple(map(str, undo["command"])), float(undo["within_s"]), True)
        for undo in entry["undos"]
    )
    devices = tuple(map(DevNum.parse, entry["devices"]))
    return Kept(str(entry["rule"]), str(entry["what"]), bool(entry["undo_after_use"]), devices, needs, undos)
