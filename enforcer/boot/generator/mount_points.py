# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps services out of the empty mount points of the lines that wait. It is part of the generator's early copy.

The start of such a mount pulls in up to three units. None of them comes before the mount, and ``enforcer-await@``
follows no unit at all, so they cannot close an ordering cycle.

- ``enforcer-seal@`` seals the directory.
- ``enforcer-mounted@`` follows the mount. It clears the flag, and starts the services that have failed.
- ``enforcer-await@`` lasts until that is done or refused, and five minutes at most. The known users follow it.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from enforcer.boot.fstab import tables
from enforcer.boot.fstab.tables import MAX_UNIT_LENGTH, BootLine, Dependency, unit_name
from enforcer.boot.generator.drop_ins import drop_in

WAITING = "run/enforcer/waiting"  # a file for each line that waits or is refused, named as the instance of its units
_SERVICE = re.compile(r"[\w:.\\@-]{1,245}\.service", re.ASCII)
_AUTOMOUNT = "x-systemd.automount"
_STARTERS = ("x-systemd.wanted-by=", "x-systemd.required-by=")
_FOLLOWS = ("x-systemd.after=", "x-systemd.requires=", "x-systemd.wants=")


def starts_by_itself(line: BootLine) -> bool:
    """Return True if a line is a mount that a boot starts.

    systemd ignores ``noauto`` if the line names its starters.
    """
    if not _has_directory(line):
        return False
    last = [option for option in line.options if option in ("auto", "noauto")][-1:]
    return last != ["noauto"] or any(option.startswith(_STARTERS) for option in line.options)


def guard(waiting: Sequence[BootLine], users: Mapping[str, Sequence[str]], normal: Path) -> None:
    """Write the drop-ins for these lines. ``users``: the services of each mount point. Raises OSError."""
    # enforcerd.service wants it too, but may be disabled.
    drop_in(normal, "sysinit.target", "unseal", "[Unit]", "Wants=enforcer-unseal.service")
    with contextlib.suppress(OSError):  # a line that was sealed may need no lease since this reload
        for name in (file.name for file in Path("/", WAITING).iterdir()):
            drop_in(normal, f"{name}.mount", "sealed", "[Unit]", f"Wants=enforcer-mounted@{name}.service")
    awaited: dict[str, list[str]] = {}
    for line in filter(_has_directory, waiting):
        name = unit_name(line.target)
        services = _may_wait(users.get(line.target, ()), line, waiting)
        kinds = ["mounted", *["seal"] * starts_by_itself(line), *["await"] * bool(services)]
        drop_in(normal, line.unit, "guard", "[Unit]", *(f"Wants=enforcer-{kind}@{name}.service" for kind in kinds))
        for service in services:
            awaited.setdefault(service, []).append(f"After=enforcer-await@{name}.service")
    for service, orders in awaited.items():
        drop_in(normal, service, "await", "[Unit]", *orders)


def _has_directory(line: BootLine) -> bool:
    """Return True if a line has a mount point to guard.

    An automount needs no guard, because each access waits for its mount.
    """
    if line.unlocks or line.fstype == "swap" or _AUTOMOUNT in line.options or not line.target.startswith("/"):
        return False
    return len(f"enforcer-mounted@{unit_name(line.target)}.service") <= MAX_UNIT_LENGTH


def _may_wait(services: Sequence[str], line: BootLine, lines: Sequence[BootLine]) -> list[str]:
    """Leave out the services that the mount itself waits for."""
    needed = tables.dependencies([line], lines, Dependency.FOLLOWS) if services else {}
    first = {option.partition("=")[2] for each in needed for option in each.options if option.startswith(_FOLLOWS)}
    return [service for service in services if _SERVICE.fullmatch(service) and service not in first]
