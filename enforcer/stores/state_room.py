# SPDX-License-Identifier: GPL-2.0-or-later
"""Room for the nodes' states (``model/node_state.py``) in a store whose records must all fit into one message.

No lease needs a state, so it gives way to all else. It goes long before the store is full, because a node of 0.3.0
cannot drop it and may need much room at once. It returns only well below that mark, so that no node writes in vain.
"""

from __future__ import annotations

from collections.abc import Collection

from enforcer.model import node_state
from enforcer.model.disks import disk_facts


def is_crowded(used_bytes: int, most_bytes: int) -> bool:
    """Tell whether the states must go."""
    return 4 * used_bytes > 3 * most_bytes


def has_room(used_bytes: int, most_bytes: int, *, stored: bool) -> bool:
    """Tell whether a state fits. ``used_bytes`` includes it. ``stored``: it only replaces an older one."""
    return not is_crowded(used_bytes, most_bytes) if stored else 3 * used_bytes <= 2 * most_bytes


def split(entries: Collection[str]) -> tuple[frozenset[str], str]:
    """Return all other entries, and that of the state. It is short enough for such a store, or ""."""
    others = frozenset(entry for entry in entries if not entry.startswith(disk_facts.STATE))
    if len(others) == len(entries):
        return others, ""
    told = disk_facts.read(entries)
    state = node_state.shortened(told.state, told.luns | told.former)
    return others, state and disk_facts.STATE + state
