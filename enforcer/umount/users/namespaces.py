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
class MountNamespace:
    """One mount namespace, as a process sees it that lives there."""

    name: str  # "mnt:[4026531841]"
    pid: int
    mounts: tuple[Mount, ...]


def read_all(proc: Path, pids: Iterable[int]) -> tuple[MountNamespace, ...]:
    """Read our own namespace first, then all others in which a process lives.

    Those that we may not see are left out.
    """
    found: dict[str, MountNamespace] = {}
    for process in ("self", *map(str, pids)):
        try:
            name = str((proc / process / "ns/mnt").readlink())
        except OSError:
            continue
        if name not in found and (table := mounts.read(proc / process / "mountinfo")):
            found[name] = MountNamespace(name, 0 if process == "self" else int(process), table)
    return tuple(found.values())


def without_processes(namespaces: Iterable[MountNamespace]) -> tuple[Mount, ...]:
    """List the mounts that keep a namespace without processes alive (``unshare --mount=FILE``).

    Nobody can see into such a namespace.
    """
    namespaces = tuple(namespaces)
    names = {os.fsencode(each.name) for each in namespaces}
    kept = {
        mount.root: mount
        for each in namespaces
        for mount in each.mounts
        if mount.fstype == "nsfs" and _NAMESPACE.fullmatch(mount.root) and mount.root not in names
    }
    return tuple(kept.values())
