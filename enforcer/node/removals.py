# SPDX-License-Identifier: GPL-2.0-or-later
"""Notes of the devices that were cut off, and how each can be brought back.

A deleted disk leaves no trace in sysfs. So the revoker writes a file before it removes anything, and enforcerd deletes
that file on the way back. As long as a multipath map has such a file, it gets no table. After an eviction, enforcerd
cuts devices off itself, and writes the same files.
"""

from __future__ import annotations

import contextlib
import json
import zlib
from dataclasses import asdict, dataclass
from enum import StrEnum
from pathlib import Path

from enforcer.linux.files import reserve
from enforcer.linux.files.late_writes import LateWrites
from enforcer.node.files import write

REMOVED = "removed"  # a folder of the run directory


class Kind(StrEnum):
    """What was taken away, and what its address is."""

    DISK = "disk"  # host:channel:target:lun
    TABLE = "table"  # the uuid of the multipath map
    CONTROLLER = "controller"  # the options that connect it, or "" if that needs a key
    WRITING = "writing"  # the number of a device that was made read-only


@dataclass(frozen=True, slots=True)
class Removal:
    """One thing that was taken away to cut the device ``name``, which leads to ``luns``."""

    name: str
    kind: Kind
    address: str
    luns: tuple[str, ...]
    evicted: bool = False  # enforcerd has done it, after an eviction; the revoker would not do it again


def note(run_dir: Path, removal: Removal) -> None:
    """Write a removal down, unless it is there already. Raises OSError."""
    file = _file(run_dir, removal)
    if not file.exists():
        reserve.make_folder(file.parent)
        write(file, asdict(removal))


def note_in_any_case(run_dir: Path, removal: Removal, late: LateWrites) -> None:
    """Write a removal down, now or when there is room. Raises OSError if it has to wait."""
    late.attempt(_file(run_dir, removal), lambda: note(run_dir, removal))


def forget(run_dir: Path, removal: Removal) -> None:
    """Delete the note of a removal. Raises OSError."""
    _file(run_dir, removal).unlink(missing_ok=True)


def read_removals(run_dir: Path) -> list[Removal]:
    """List all removals that can be read."""
    found = []
    for file in sorted((run_dir / REMOVED).glob("[!.]*.json")):
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            body = json.loads(file.read_bytes())
            luns = tuple(map(str, body["luns"]))
            evicted = body.get("evicted") is True
            found.append(Removal(str(body["name"]), Kind(body["kind"]), str(body["address"]), luns, evicted))
    return found


def _file(run_dir: Path, removal: Removal) -> Path:
    """A name is not enough: a namespace has several controllers, and a new disk may get a deleted one's name."""
    return run_dir / REMOVED / f"{removal.name}-{zlib.crc32(removal.address.encode()):08x}.json"
