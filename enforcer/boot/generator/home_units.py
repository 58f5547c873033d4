# SPDX-License-Identifier: GPL-2.0-or-later
"""Adds the stacks whose home is this node to the boot. It is part of the generator's early copy."""

from __future__ import annotations

from pathlib import Path

from enforcer.boot.fstab import homes
from enforcer.boot.generator.drop_ins import drop_in

_TEMPLATE = "/usr/lib/systemd/system/enforcer-stack@.service"


def generate(root: Path, normal: Path) -> None:
    """Let the boot want a unit for each stack, and put the stack's users after it. Raises OSError."""
    users: dict[str, set[str]] = {}
    for home in homes.read(root).values():
        if home.starts and not home.manager:
            users.setdefault(home.unit, set()).update(home.users)
    for instance, services in users.items():
        unit = f"enforcer-stack@{instance}.service"
        link = normal / "multi-user.target.wants" / unit
        link.parent.mkdir(exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(_TEMPLATE)
        if services:
            drop_in(normal, unit, "users", "[Unit]", *(f"Before={each}" for each in sorted(services)))
