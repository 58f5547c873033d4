# SPDX-License-Identifier: GPL-2.0-or-later
"""Tells which programs run on this node, and which disks they write. Only root sees all of them."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from enforcer.model.resource import DevNum


def running(root: Path) -> frozenset[str]:
    """Name the running programs as ``comm`` does, in 15 characters at most."""
    from enforcer.uses.managers import programs

    pids = (int(each.name) for each in (root / "proc").glob("[0-9]*") if each.name.isdecimal())
    return frozenset(name.decode(errors="replace") for name in programs(root / "proc", pids))


def written_by(root: Path, names: Collection[str]) -> dict[DevNum, str]:
    """Map each device that one of these programs has open for writing to the program's name."""
    from enforcer.storage import usage

    found = usage.scan(root) if names else {}
    return {dev: each.comm for dev, used in found.items() for each in used.writers if each.comm in names}
