# SPDX-License-Identifier: GPL-2.0-or-later
"""Space for the nodes' states in a store whose records must all fit into one message.

No lease needs a state (``model/node_state.py``), so it yields to all else. It is dropped long before the store is full,
because a node of 0.3.0 cannot drop it and may need much space at once. It returns only well below that limit, so that
no node writes a state that is dropped at once.
"""

from __future__ import annotations

from collections.abc import Collection

from enforcer.model import node_state
from enforcer.model.disks import disk_facts


def is_crowded(used_bytes: int, max_bytes: int) -> bool:
    """Return True if the store is so full that the states must be dropped."""
    return 4 * used_bytes > 3 * max_bytes


def has_space(used_bytes: int, max_bytes: int, *, stored: bool) -> bool:
    """Return True if a state fits.

    ``used_bytes`` includes it. ``stored``: it only replaces an older one.
    """
    return not is_crowded(used_bytes, max_bytes) if stored else 3 * used_bytes <= 2 * max_bytes


def split_state(entries: Collection[str]) -> tuple[frozenset[str], str]:
    """Return all other entries, and that of the state. It is short enough for such a store, or ""."""
    others = frozenset(entry for entry in entries if not entry.startswith(disk_facts.STATE))
    if len(others) == len(entries):
        return others, ""
    published = disk_facts.read(entries)
    state = node_state.shortened(published.state, published.luns | published.former)
    return others, state and disk_facts.STATE + state
