# SPDX-License-Identifier: GPL-2.0-or-later
"""Units by the text of ``systemctl show``. The commands ask systemd by D-Bus instead."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from enforcer.linux.systemd import IDLE
from enforcer.uses.managers import UNIT_TYPES, WITHIN_S, Ask, Need, _needing, active_units, has_systemd
from enforcer.uses.subject import Mounts, Spread

#: systemctl asks for each unit by itself, and most units are inactive.
NOT_IDLE = "--state=active,reloading,refreshing,activating,deactivating,maintenance"
_UNITS = ("systemctl", "show", NOT_IDLE, "--property=Id,ActiveState,RequiresMountsFor", *UNIT_TYPES)
_QUOTED = re.compile(r'"((?:[^"\\]|\\.)*)"')


def units(
    spread: Spread, mounts: Mounts, root: Path, ask: Ask | None = None, within_s: float = WITHIN_S
) -> Iterator[Need]:
    """Yield the active units whose RequiresMountsFor leads to the filesystem. Raises EnforcerError.

    ``ask`` is for a caller that has the text of ``systemctl show``. Without it, systemd itself is asked.
    """
    if ask is None:
        yield from active_units(spread, mounts, root, within_s)
    elif has_systemd(root):
        shown = read_shown(ask(_UNITS)).items()
        active = {name: unit for name, unit in shown if unit.get("ActiveState", "") not in IDLE}
        required = {name: unit.get("RequiresMountsFor", "").split() for name, unit in active.items()}
        yield from _needing(spread, mounts, required)


def read_shown(said: bytes) -> dict[str, Mapping[str, str]]:
    """Read the text of ``systemctl show``: a paragraph for each unit. In lists, it quotes as a shell does."""
    found: dict[str, Mapping[str, str]] = {}
    for paragraph in os.fsdecode(said).split("\n\n"):
        lines = (line.split("=", 1) for line in paragraph.split("\n") if "=" in line)
        fields = {key: _QUOTED.sub(lambda word: re.sub(r"\\(.)", r"\1", word[1]), value) for key, value in lines}
        found[fields.get("Id", "")] = fields
    return found
