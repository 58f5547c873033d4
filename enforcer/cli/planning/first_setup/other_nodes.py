# SPDX-License-Identifier: GPL-2.0-or-later
"""The records that other nodes have published in the store, as read before joining."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from enforcer.cli.planning.this_node import SeenBy
from enforcer.model import node_state
from enforcer.model.disks import disk_facts
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Lease, NodeRecord
from enforcer.model.node_state import GuardLevel


class PeerRecords:
    def __init__(self, own_name: str, records: Iterable[NodeRecord], leases: Iterable[Lease]) -> None:
        self._records = {each.holder.node: each for each in records if each.holder.node != own_name}
        self._published = {name: disk_facts.read(each.luns) for name, each in self._records.items()}
        self.live = sorted(name for name, each in self._records.items() if each.live)
        self._leases = [each for each in leases if each.holder.node in self.live]

    def seen(self) -> SeenBy:
        """Map each LUN to the nodes that list it."""
        seen: dict[str, frozenset[str]] = {}
        for name, published in self._published.items():
            seen |= {lun: seen.get(lun, frozenset()) | {name} for lun in published.luns}
        return seen

    def uses(self) -> Iterator[tuple[str, ResourceId, Mode]]:
        """Yield each use by a live node.

        A use of a claimed disk gets its lease as soon as this node lists that disk.
        """
        yield from ((each.holder.node, each.resource, each.mode) for each in self._leases)
        yield from (
            (name, x.resource, Mode.EX) for name in self.live for x in self._published[name].uses if not x.system
        )

    def all_on_trial(self, trial_digest: str = "") -> bool:
        """Return True if all live nodes are on trial.

        For a node without a disk, only the digest of its policy shows that.
        """
        return bool(self.live) and all(self._is_on_trial(name, trial_digest) for name in self.live)

    def any_has_policy(self, digest: str) -> bool:
        return any(self._records[name].policy_digest == digest for name in self.live)

    def _is_on_trial(self, name: str, trial_digest: str) -> bool:
        published = self._published[name]
        state = node_state.read(published.state, published.luns | published.former)
        guards = state.guards.values() if state else ()
        found = {guard for each in guards for guard in (each.whole, *(guard for _, guard in each.parts))} - {
            GuardLevel.OFF
        }
        return found == {GuardLevel.AUDIT} or (bool(trial_digest) and self._records[name].policy_digest == trial_digest)
