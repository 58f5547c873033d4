# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps the boot that saves a crash dump from shared disks. It is part of the generator's early copy.

That boot has too little memory for the daemons, so each unit of ours has a condition that skips it. It has no gate.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from enforcer.boot.fstab import tables, units
from enforcer.boot.fstab.note import LOCAL, Note
from enforcer.boot.fstab.tables import Bond, Line
from enforcer.boot.generator import ungated
from enforcer.boot.generator.drop_ins import drop_in, mask
from enforcer.boot.generator.mount_points import starts_by_itself
from enforcer.boot.generator.ungated import _is_alone

_UNLESS = "PathExists=!/proc/vmcore"
_NOT_REQUIRED = ("_netdev", "nofail", "x-systemd.automount", "x-systemd.wanted-by")


def is_running(root: Path) -> bool:
    """Tell whether this is the kernel that kdump has started after a crash."""
    return (root / "proc/vmcore").exists()


def bar(lines: Sequence[Line], noted: Note | None, early: Path, prefix: str, etc: Path) -> Iterator[str]:
    """Write the units of such a boot, and yield the sentences for the journal. Raises OSError."""
    files = dict(units.read(etc.parent, ".mount", ".automount", ".swap"))
    every = [*lines, *files]
    system = tables.dependencies((x for x in every if _is_of_system(x, prefix)), every, Bond.SHARES)
    relying = ungated.trusting(lines)
    left_out: dict[Line, Line] = {}
    if not _is_alone(etc):
        disks = noted.disks if noted else {}
        unsafe = (x for x in every if x not in system and (disks.get(x.disk) != LOCAL if x.disk else x in relying))
        left_out = tables.dependents(unsafe, every, Bond.SHARES)
        for line in left_out:
            place = files.get(line) or line.place
            try:
                if line in files:
                    ungated.bar_unit(line.fields[0], early, _UNLESS)
                else:
                    ungated.bar_line(line, early, _UNLESS)
                yield f"the crash kernel leaves out {place}, because it may need a lease"
            except OSError as error:
                yield f"the crash kernel cannot leave out {place}: {error.strerror}"
        for pool in ungated.bar_pools(etc, early, _UNLESS):
            yield f"the crash kernel leaves out {pool}, because it needs a lease"
    for line in tables.dependents((x for x in relying if x not in system), lines, Bond.REQUIRES):
        if line not in left_out:
            with contextlib.suppress(OSError):  # the name is too long, also for systemd
                _make_optional(line, early)


def _is_of_system(line: Line, prefix: str) -> bool:
    return bool(tables.starts_the_system(line, prefix)) or line.target in ("/boot", "/boot/efi")


def _make_optional(line: Line, early: Path) -> None:
    """No step brings the disk of this line, and its failure must not end the boot in emergency mode, without a dump."""
    mask(early / "local-fs.target.requires" / line.unit)
    if starts_by_itself(line) and not any(option.startswith(_NOT_REQUIRED) for option in line.options):
        drop_in(early, "local-fs.target", f"line-{line.number}", "[Unit]", f"Wants={line.unit}")
