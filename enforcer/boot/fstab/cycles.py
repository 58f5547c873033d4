# SPDX-License-Identifier: GPL-2.0-or-later
"""Asks the running systemd which lines cannot move behind the network without an ordering cycle."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence

from enforcer.boot.fstab import tables
from enforcer.boot.fstab.tables import BootLine, Dependency

# The generator moves these with their lines, and takes their order before the local targets away.
_HELPERS = ("systemd-cryptsetup@", "systemd-growfs@", "systemd-pcrfs@", "systemd-quotacheck@", "quotaon@", "blockdev@")
_LOCAL_TARGETS = ("local-fs.target", "cryptsetup.target")


def early_followers(
    moving: Iterable[BootLine], lines: Sequence[BootLine], before: Callable[[str], Iterable[str]]
) -> dict[BootLine, str]:
    """Name for each such line a unit that follows it, and comes before the network.

    ``before(unit)`` returns the unit's ``Before=``.
    """
    late = tables.dependents(moving, lines, Dependency.FOLLOWS)
    moved = {line.unit for line in late}
    moved |= {f"{tables.unit_name(x.target)}.automount" for x in late if "x-systemd.automount" in x.options}
    harmless: set[str] = set()

    def followers(unit: str) -> list[str]:
        return [each for each in before(unit) if each not in moved and not each.startswith(_HELPERS)]

    @functools.cache
    def is_early(unit: str) -> bool:
        found, queue = {unit}, [unit]
        for each in queue:
            if tables.EARLY_TARGET.fullmatch(each):
                return True
            new = {*followers(each)} - found - harmless
            found |= new
            queue += new
        harmless.update(found)
        return False

    blocked = {
        line: unit for line in late for unit in followers(line.unit) if unit not in _LOCAL_TARGETS and is_early(unit)
    }
    return {line: blocked[first] for line, first in tables.dependencies(blocked, lines, Dependency.FOLLOWS).items()}
