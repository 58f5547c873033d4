# SPDX-License-Identifier: GPL-2.0-or-later
"""Determines what a boot starts, requires and cannot postpone, according to systemd.mount(5)."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from pathlib import Path, PurePath

from enforcer.boot.fstab import note, tables, units
from enforcer.boot.fstab.note import BootNote
from enforcer.boot.fstab.tables import BootLine, Dependency

_REMOTE_TYPES = ("gfs2", "ocfs2", "nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "lustre", "sshfs", "davfs")
_VITAL = frozenset({"local-fs.target", "sysinit.target", "basic.target"})
_REQUIRED_BY, _WANTED_BY = "x-systemd.required-by=", "x-systemd.wanted-by="
_LAYER = re.compile(r"(?:lowerdir\+?|upperdir|workdir)=(.*)")


class NextBoot:
    """The lines and units of one node. Each mapping leads from a line to the one that is the reason."""

    def __init__(self, root: Path, resolve: Callable[[str], str], noted: BootNote | None) -> None:
        """Read fstab, crypttab and the unit files.

        ``resolve`` follows the links in a path. Without a note, the lines stay as written. Raises OSError.
        """
        self._root = root
        self._resolve = resolve
        self.note = noted
        written = [*tables.read(root / "etc/fstab", resolve), *tables.read_crypttab(root / "etc/crypttab")]
        self._tables = note.adopt(written, noted, sys.prefix)
        waiting = noted.units if noted else {}
        self._files = {
            line._replace(options=(*line.options, "_netdev", tables.OPTION)) if line.target in waiting else line: file
            for line, file in units.read(root, ".mount", ".automount", ".swap")
        }
        self.lines = [*self._tables, *self._files]

    def is_unit(self, line: BootLine) -> bool:
        return line in self._files

    def place(self, line: BootLine) -> str:
        return self._files.get(line) or line.location

    def starter(self, line: BootLine) -> BootLine | None:
        """Return the line or unit that starts a line, or None.

        A line with noauto is still started if another line or a service requires it.
        """
        return line if _starts_itself(line) else self._started.get(line)

    def starts_automatically(self, line: BootLine) -> bool:
        """Return True if a line is started at boot, or by the first access to its automount."""
        return bool(self.starter(line)) or "x-systemd.automount" in line.options

    def with_followers(self, lines: Iterable[BootLine]) -> set[BootLine]:
        """Find all that waits if these lines do. An order has an effect only if both lines are started."""
        first = [*lines]
        return {*first, *tables.dependents(filter(self.starter, first), self.lines, Dependency.FOLLOWS)}

    @cached_property
    def problems(self) -> dict[BootLine, str]:
        return tables.problems(self._tables, sys.prefix)

    @cached_property
    def obstacles(self) -> dict[BootLine, str]:
        """The reason why each line of the tables does not wait by itself, or ""."""
        return note.obstacles(self._tables, self.note, sys.prefix) if self.note else self.problems

    @cached_property
    def gated(self) -> list[BootLine]:
        """The lines that wait for the gate."""
        return [line for line in self.lines if line.asks_for_gate and not self.problems.get(line)]

    @cached_property
    def needed(self) -> dict[BootLine, BootLine]:
        """The lines that some target requires."""
        return self._with_required(line for line in self.lines if any(_required_by(line)))

    @cached_property
    def vital(self) -> dict[BootLine, BootLine]:
        """The lines without which the boot ends in emergency mode."""
        late = tables.dependents(self.gated, self._tables, Dependency.FOLLOWS)
        return self._with_required(x for x in self.lines if x not in late and not _VITAL.isdisjoint(_required_by(x)))

    @cached_property
    def needed_early(self) -> dict[BootLine, tuple[BootLine, str]]:
        """The lines with a user that would not move behind the network with them, and how to change that user."""
        users = dict(self._hidden_users())
        for unit in (line for line in self.lines if self.is_unit(line) and self.starter(line)):
            if not is_remote(unit) and "nofail" not in unit.options:  # systemd would drop a job to break the cycle
                users[unit] = unit, "disable it" if unit.fstype == "swap" else "replace it by a line of /etc/fstab"
        needed = tables.dependencies(users, self.lines, Dependency.FOLLOWS)
        return {
            line: users[first] for line, first in needed.items() if not self.is_unit(line) and users[first][0] != line
        }

    def _hidden_users(self) -> Iterator[tuple[BootLine, tuple[BootLine, str]]]:
        """Yield the dependencies that systemd does not see.

        These are the layers of an overlay, and the links in the source of a bind mount.
        """
        by_target = {PurePath(line.target): line for line in self._tables if line.target != "/"}
        for user in filter(_starts_itself, self.lines):
            layers = (found[1] for option in user.options if (found := _LAYER.fullmatch(option)))
            is_local = user.source.startswith("/") and not (user.device or user.source.startswith("//"))
            for name in ":".join([*layers, user.source * is_local]).split(":"):
                path = PurePath(self._resolve(name) if name.startswith("/") else "/")
                lines = (by_target.get(each) for each in (path, *path.parents))
                used = next((line for line in lines if line and line != user), None)
                if used and not user.needs(used) and used not in self._with_required([user]):
                    change = "replace it by a line of /etc/fstab with" if self.is_unit(user) else "give it"
                    yield used, (user, f"{change} the option x-systemd.requires-mounts-for={used.target}")

    @cached_property
    def _started(self) -> dict[BootLine, BootLine]:
        services = dict(units.read(self._root, ".service"))
        self._files |= services
        return self._with_required(filter(_starts_itself, (*self.lines, *services)))

    def _with_required(self, lines: Iterable[BootLine]) -> dict[BootLine, BootLine]:
        return tables.dependencies(lines, self.lines, Dependency.REQUIRES)


def _names_its_starters(line: BootLine) -> bool:
    return any(option.startswith((_REQUIRED_BY, _WANTED_BY)) for option in line.options)


def _starts_itself(line: BootLine) -> bool:
    """Return True if a boot starts a line for its own sake.

    An automount uses its disk only at the first access.
    """
    if "x-systemd.automount" in line.options:
        return False
    return _names_its_starters(line) or not is_set(line, "noauto", "auto")


def is_set(line: BootLine, option: str, opposite: str) -> bool:
    """Return True if an option is set, and not followed by its opposite (fstab_test_yes_no_option)."""
    return [each for each in line.options if each in (option, opposite)][-1:] == [option]


def is_remote(line: BootLine) -> bool:
    return "_netdev" in line.options or line.fstype.removeprefix("fuse.") in _REMOTE_TYPES


def _required_by(line: BootLine) -> Iterator[str]:
    """Yield the units that fail with a line."""
    if _names_its_starters(line):
        yield from (option.removeprefix(_REQUIRED_BY) for option in line.options if option.startswith(_REQUIRED_BY))
    elif _starts_itself(line) and not is_set(line, "nofail", "fail"):
        if line.unlocks or line.fstype == "swap":
            yield "cryptsetup.target" if line.unlocks else "swap.target"
        else:
            yield "remote-fs.target" if is_remote(line) else "local-fs.target"
