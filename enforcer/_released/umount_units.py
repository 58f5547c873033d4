# SPDX-License-Identifier: GPL-2.0-or-later
"""Facts of units by the text of ``systemctl show``. The planner gets them from ``umount/unit_facts.py`` instead."""

from __future__ import annotations

from enforcer._released.uses_managers import NOT_IDLE, read_shown
from enforcer.umount.unit_facts import LISTS, WORDS, WORDS_OF_STOPS, Unit
from enforcer.uses.managers import UNIT_TYPES

_KEYS = ("Id", *WORDS, *WORDS_OF_STOPS, "Accept", "KillMode", "MainPID", *LISTS, "RequiresMountsFor")
SHOW = ("systemctl", "show", NOT_IDLE, f"--property={','.join(_KEYS)}", *UNIT_TYPES)


def read_units(said: bytes) -> dict[str, Unit]:
    """Read what ``SHOW`` prints. The planner does not use this text: it lacks idle units and mounts."""
    return read_shown(said)
