# SPDX-License-Identifier: GPL-2.0-or-later
"""The nodes' states among the records. ``stores/state_room.py`` says when they fit. Pure.

A record outlasts its boot, and looks live again as soon as the next boot has joined the lock space. So each state has
a second entry beside it, with the generation of its host's delta lease. sanlock raises that at each join.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace

from enforcer.model.disks.disk_facts import JOINED, STATE
from enforcer.model.lease import NodeRecord
from enforcer.stores import state_room
from enforcer.stores.sanlock.records import NodeEntry, Records
from enforcer.stores.sanlock.snapshot import Moment


@dataclass(frozen=True, slots=True)
class Offer:
    """All that a node wants to publish."""

    policy: str
    entries: frozenset[str]  # without the state
    state: str

    def written_into(self, entry: NodeEntry, now: Moment) -> NodeEntry:
        """Return the node's entry with this offer. It has the state only if that fits."""
        plain = replace(entry, policy=self.policy, luns=tuple(sorted(self.entries)), unread=None)
        if not self.state:
            return plain
        whole = replace(plain, luns=tuple(sorted((*plain.luns, self.state, _joined(entry, now)))))
        used_bytes = now.used_bytes + (0 if whole == entry else _size(whole) - _size(entry))
        return whole if state_room.has_room(used_bytes, now.most_bytes, stored=_has_state(entry)) else plain


def must_go(records: Records, used_bytes: int, most_bytes: int) -> bool:
    """Tell whether there are states that take room which other records may need."""
    return state_room.is_crowded(used_bytes, most_bytes) and any(map(_has_state, records.nodes.values()))


def dropped(records: Records) -> Records:
    """Remove the states of all nodes."""
    return replace(records, nodes={name: replace(x, luns=_without_state(x)) for name, x in records.nodes.items()})


def believed(entry: NodeEntry, now: Moment) -> tuple[str, ...]:
    """List what a node has published, without a state from before its last join."""
    joined = _joined(entry, now)
    return tuple(each for each in entry.luns if each != joined) if joined in entry.luns else _without_state(entry)


def record_of(entry: NodeEntry, now: Moment, *, live: bool) -> NodeRecord:
    """Describe a node as all stores do."""
    if entry.unread:
        return NodeRecord(entry.holder, "", (), live, "its list of disks", luns_unknown=True)
    return NodeRecord(entry.holder, entry.policy, believed(entry, now), live)


def _joined(entry: NodeEntry, now: Moment) -> str:
    delta = now.deltas.get(entry.host_id)
    return f"{JOINED}{delta.generation if delta else 0}"


def _has_state(entry: NodeEntry) -> bool:
    return any(each.startswith(STATE) for each in entry.luns)


def _without_state(entry: NodeEntry) -> tuple[str, ...]:
    return tuple(each for each in entry.luns if not each.startswith((STATE, JOINED)))


def _size(entry: NodeEntry) -> int:
    return len(json.dumps([entry.policy, entry.luns], separators=(",", ":")))
