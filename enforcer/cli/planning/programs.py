# SPDX-License-Identifier: GPL-2.0-or-later
"""Find which programs run on this node, and which disks they write. Only root sees them all.

A container's programs do not count, because anybody can give one the name of a cluster's daemon.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from enforcer.model.disks.resource import DevNum


def running(root: Path) -> frozenset[str]:
    """Name the running programs as ``comm`` does, in 15 characters at most."""
    from enforcer.umount.users.managers import programs

    pids = (int(each.name) for each in (root / "proc").glob("[0-9]*") if each.name.isdecimal())
    own = (pid for pid in pids if not _is_in_container(root, pid))
    return frozenset(name.decode(errors="replace") for name in programs(root / "proc", own))


def written_by(root: Path, names: Collection[str]) -> dict[DevNum, str]:
    """Map each device that one of these programs has open for writing to the program's name."""
    from enforcer.storage.usage import scan

    found = scan.scan(root) if names else {}
    writers = ((dev, each) for dev, used in found.items() for each in used.writers if each.comm in names)
    return {dev: each.comm for dev, each in writers if not _is_in_container(root, each.pid)}


def _is_in_container(root: Path, pid: int) -> bool:
    try:
        return (root / f"proc/{pid}/ns/pid").readlink() != (root / "proc/1/ns/pid").readlink()
    except OSError:
        return False
