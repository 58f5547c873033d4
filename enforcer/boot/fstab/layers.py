# SPDX-License-Identifier: GPL-2.0-or-later
"""The held layers below the device of each line. The daemon stores them, because a stopped stack hides its UUIDs."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

FILE = "etc/udev/enforcer-hold.json"  # it exists only while the hold is on
MD, VOLUME, BCACHE = "md array", "volume", "bcache device"
CRYPT = "encrypted device"  # its line of crypttab starts it, with all that lies below


class HeldLayer(NamedTuple):
    """One array, volume, bcache device or encrypted device to start."""

    kind: str
    name: str  # ``GROUP/VOLUME``, or the path of a device
    uuid: str = ""  # a volume without one is found by its name
    is_plain: bool = False  # a volume that follows the gate by itself

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


LayersByDevice = Mapping[str, tuple[HeldLayer, ...]]  # the lowest layer first


def read_file(root: Path) -> dict[str, Any]:
    """Read the daemon's file. If it is damaged, the daemon relearns what it can see."""
    try:
        return dict(json.loads((root / FILE).read_bytes()))
    except (OSError, ValueError, TypeError):
        return {}


def read(root: Path, key: str = "lines") -> LayersByDevice:
    """Read ``lines``, which this node has found by itself, or ``starts``, which add to those."""
    try:
        return {path: from_json(found) for path, found in read_file(root).get(key, {}).items()}
    except (AttributeError, TypeError, ValueError):
        return {}


def device_exists(root: Path, path: str) -> bool:
    """Return True if a device exists.

    The empty device that a stopped array may leave does not count.
    """
    node = root / path.lstrip("/")
    with contextlib.suppress(OSError):
        name = node.resolve().name
        if name.startswith("md") and (root / "sys/class/block" / name / "size").read_text().strip() == "0":
            return False
    return node.exists()


def from_json(found: Any) -> tuple[HeldLayer, ...]:
    """Parse layers from their JSON form.

    Raises TypeError, ValueError.
    """
    return tuple(HeldLayer(str(kind), str(name), str(uuid), bool(is_plain)) for kind, name, uuid, is_plain, *_ in found)
