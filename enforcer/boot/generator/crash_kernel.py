# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps the boot that saves a crash dump from shared disks. It is part of the generator's early copy.

That boot has too little memory for the daemons, so each unit of ours has a condition that skips it. It has no gate.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from enforcer.boot.fstab import tables, units
from enforcer.boot.fstab.note import LOCAL, BootNote
from enforcer.boot.fstab.tables import BootLine, Dependency
from enforcer.boot.generator import ungated
from enforcer.boot.generator.drop_ins import drop_in, mask
from enforcer.boot.generator.mount_points import starts_by_itself
from enforcer.boot.generator.ungated import _is_alone

_UNLESS = "PathExists=!/proc/vmcore"
_NOT_REQUIRED = ("_netdev", "nofail", "x-systemd.automount", "x-systemd.wanted-by")


def is_running(root: Path) -> bool:
    """Return True if this is the kernel that kdump has started after a crash."""
    return (root / "proc/vmcore").exists()


def bar(lines: Sequence[BootLine], noted: BootNote | None, early: Path, prefix: str, etc: Path) -> Iterator[str]:
    """Write the units of such a boot, and yield the messages for the journal.

    Raises OSError.
    """
    files = dict(units.read(etc.parent, ".mount", ".automount", ".swap"))
    every = [*lines, *files]
    system = tables.dependencies((x for x in every if _is_system_line(x, prefix)), every, Dependency.SHARES)
    relying = ungated.lines_relying_on_gate(lines)
    left_out: dict[BootLine, BootLine] = {}
    if not _is_alone(etc):
        disks = noted.disks if noted else {}
        unsafe = (x for x in every if x not in system and (disks.get(x.disk) != LOCAL if x.disk else x in relying))
        left_out = tables.dependents(unsafe, every, Dependency.SHARES)
        for line in left_out:
            place = files.get(line) or line.location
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
    for line in tables.dependents((x for x in relying if x not in system), lines, Dependency.REQUIRES):
        if line not in left_out:
            with contextlib.suppress(OSError):  # the name is too long, also for systemd
                _make_optional(line, early)


def _is_system_line(line: BootLine, prefix: str) -> bool:
    return bool(tables.system_needs_reason(line, prefix)) or line.target in ("/boot", "/boot/efi")


def _make_optional(line: BootLine, early: Path) -> None:
    """Keep the failure of a line from ending the boot in emergency mode, without a dump.

    No step brings its disk in this boot.
    """
    mask(early / "local-fs.target.requires" / line.unit)
    if starts_by_itself(line) and not any(option.startswith(_NOT_REQUIRED) for option in line.options):
        drop_in(early, "local-fs.target", f"line-{line.number}", "[Unit]", f"Wants={line.unit}")
