# SPDX-License-Identifier: GPL-2.0-or-later
"""The mounts of every mount namespace on this machine."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from enforcer.storage import mounts
from enforcer.storage.mounts import Mount

_NAMESPACE = re.compile(rb"mnt:\[[0-9]+\]")


@dataclass(frozen=True, slots=True)
class Namespace:
    """One mount namespace, as a process sees it that lives there."""

    name: str  # "mnt:[4026531841]"
    pid: int
    mounts: tuple[Mount, ...]


def read_all(proc: Path, pids: Iterable[int]) -> tuple[Namespace, ...]:
    """Our own namespace first, then all others in which a process lives. What we may not see is left out."""
    found: dict[str, Namespace] = {}
    for process in ("self", *map(str, pids)):
        try:
            name = str((proc / process / "ns/mnt").readlink())
        except OSError:
            continue
        if name not in found and (table := mounts.read(proc / process / "mountinfo")):
            found[name] = Namespace(name, 0 if process == "self" else int(process), table)
    return tuple(found.values())


def without_processes(namespaces: Iterable[Namespace]) -> tuple[Mount, ...]:
    """Mounts that keep a namespace alive in which no process lives (``unshare --mount=FILE``): nobody sees into it."""
    namespaces = tuple(namespaces)
    names = {os.fsencode(each.name) for each in namespaces}
    kept = {
        mount.root: mount
        for each in namespaces
        for mount in each.mounts
        if mount.fstype == "nsfs" and _NAMESPACE.fullmatch(mount.root) and mount.root not in names
    }
    return tuple(kept.values())
