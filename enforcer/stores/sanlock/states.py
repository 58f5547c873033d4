# SPDX-License-Identifier: GPL-2.0-or-later
"""The nodes' states among the records; ``state_space.py`` decides when they fit. Pure.

A record outlasts its boot, and looks live again as soon as the next boot has joined the lock space. So each state has a
second entry beside it, with the generation of its host's delta lease. sanlock raises that at each join.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace

from enforcer.model.disks.disk_facts import JOINED, STATE
from enforcer.model.lease import NodeRecord
from enforcer.stores import state_space
from enforcer.stores.sanlock.records import NodeEntry, SanlockRecords
from enforcer.stores.sanlock.snapshot import SanlockSnapshot


@dataclass(frozen=True, slots=True)
class NodePublication:
    """All that a node wants to publish."""

    policy: str
    entries: frozenset[str]  # without the state
    state: str

    def apply_to(self, entry: NodeEntry, snapshot: SanlockSnapshot) -> NodeEntry:
        """Return the node's entry with this publication. It has the state only if that fits."""
        plain = replace(entry, policy=self.policy, luns=tuple(sorted(self.entries)), unread=None)
        if not self.state:
            return plain
        whole = replace(plain, luns=tuple(sorted((*plain.luns, self.state, _join_marker(entry, snapshot)))))
        used_bytes = snapshot.used_bytes + (0 if whole == entry else _size(whole) - _size(entry))
        return whole if state_space.has_space(used_bytes, snapshot.max_bytes, stored=_has_state(entry)) else plain


def must_drop_states(records: SanlockRecords, used_bytes: int, max_bytes: int) -> bool:
    """Return True if there are states that take space which other records may need."""
    return state_space.is_crowded(used_bytes, max_bytes) and any(map(_has_state, records.nodes.values()))


def without_states(records: SanlockRecords) -> SanlockRecords:
    """Remove the states of all nodes."""
    return replace(records, nodes={name: replace(x, luns=_without_state(x)) for name, x in records.nodes.items()})


def current_entries(entry: NodeEntry, snapshot: SanlockSnapshot) -> tuple[str, ...]:
    """List what a node has published, without a state from before its last join."""
    joined = _join_marker(entry, snapshot)
    return tuple(each for each in entry.luns if each != joined) if joined in entry.luns else _without_state(entry)


def record_of(entry: NodeEntry, snapshot: SanlockSnapshot, *, live: bool) -> NodeRecord:
    """Describe a node as all stores do."""
    if entry.unread:
        return NodeRecord(entry.holder, "", (), live, "its list of disks", luns_unknown=True)
    return NodeRecord(entry.holder, entry.policy, current_entries(entry, snapshot), live)


def _join_marker(entry: NodeEntry, snapshot: SanlockSnapshot) -> str:
    delta = snapshot.deltas.get(entry.host_id)
    return f"{JOINED}{delta.generation if delta else 0}"


def _has_state(entry: NodeEntry) -> bool:
    return any(each.startswith(STATE) for each in entry.luns)


def _without_state(entry: NodeEntry) -> tuple[str, ...]:
    return tuple(each for each in entry.luns if not each.startswith((STATE, JOINED)))


def _size(entry: NodeEntry) -> int:
    return len(json.dumps([entry.policy, entry.luns], separators=(",", ":")))
