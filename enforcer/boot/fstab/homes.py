# SPDX-License-Identifier: GPL-2.0-or-later
"""The note of the held stacks that this node has used last. It is part of the generator's early copy."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

FILE = "etc/udev/enforcer-homes.json"
SERVICE = re.compile(r"[\w:.@\\-]{1,200}\.service", re.ASCII)
_SCHEMA = 1
_WORD = re.compile(r"[0-9A-Za-z]{1,64}")


class HomeNote(NamedTuple):
    """One stack. Of all nodes that note it, the one with the highest ``rank`` is its home."""

    name: str
    unit: str  # the instance of enforcer-stack@.service. The stacks of a volume group share one, as do those of bcache
    rank: int = 0
    token: int = 0  # of this node's last lease on it
    boot_id: str = ""  # in which it has run here last
    disks: tuple[str, ...] = ()
    device: str = ""  # the path of an md array
    starts: bool = False  # udev would start it, and no line does
    manager: str = ""  # the program that starts it instead
    users: tuple[str, ...] = ()  # services that were seen using it
    missed: bool = False  # a boot has timed out waiting for its disks


def read(root: Path) -> dict[str, HomeNote]:
    """Read the stacks by their keys. A damaged one is left out, and is noted again when it runs."""
    try:
        stored = json.loads((root / FILE).read_bytes())
        found = (
            {key: _parse_home(each) for key, each in stored["stacks"].items()} if stored["schema"] == _SCHEMA else {}
        )
    except (OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return {}
    return {key: home for key, home in found.items() if home and _WORD.fullmatch(key)}


def _parse_home(stored: Any) -> HomeNote | None:
    try:
        home = HomeNote(**{name: stored[name] for name in HomeNote._fields if name in stored})
        users = tuple(filter(SERVICE.fullmatch, home.users))
        home = home._replace(disks=tuple(map(str, home.disks)), users=users)
    except TypeError:
        return None
    is_typed = [*map(type, home)] == [*map(type, HomeNote("", ""))]
    return home if is_typed and _WORD.fullmatch(home.unit) else None


def text(homes: Mapping[str, HomeNote]) -> str:
    stacks = {key: home._asdict() for key, home in sorted(homes.items())}
    return json.dumps({"schema": _SCHEMA, "stacks": stacks}, indent=1) + "\n"
