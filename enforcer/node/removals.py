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
from enforcer.node.run_files import write

REMOVED = "removed"  # a folder of the run directory


class Kind(StrEnum):
    """The kind of thing that was removed, which determines the meaning of its address."""

    DISK = "disk"  # host:channel:target:lun
    TABLE = "table"  # the uuid of the multipath map
    CONTROLLER = "controller"  # the options that connect it, or "" if that needs a key
    WRITING = "writing"  # the number of a device that was made read-only


@dataclass(frozen=True, slots=True)
class Removal:
    """One thing that was removed to cut the device ``name``, which leads to ``luns``."""

    name: str
    kind: Kind
    address: str
    luns: tuple[str, ...]
    evicted: bool = False  # enforcerd has done it, after an eviction; the revoker would not do it again


def record_removal(run_dir: Path, removal: Removal) -> None:
    """Record a removal, unless it is recorded already. Raises OSError."""
    file = _file(run_dir, removal)
    if not file.exists():
        reserve.make_folder(file.parent)
        write(file, asdict(removal))


def record_removal_or_defer(run_dir: Path, removal: Removal, late: LateWrites) -> None:
    """Record a removal, now or when there is space. Raises OSError if it has to wait."""
    late.attempt(_file(run_dir, removal), lambda: record_removal(run_dir, removal))


def delete_removal(run_dir: Path, removal: Removal) -> None:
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
    """Return the path of a removal's note.

    The name alone is not enough: a namespace has several controllers, and a new disk may get a deleted one's name.
    """
    return run_dir / REMOVED / f"{removal.name}-{zlib.crc32(removal.address.encode()):08x}.json"
