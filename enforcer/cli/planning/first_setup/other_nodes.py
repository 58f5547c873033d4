# SPDX-License-Identifier: GPL-2.0-or-later
"""What the other nodes of a cluster have told its store, as a node reads it before it joins."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from enforcer.cli.planning.this_node import SeenBy
from enforcer.model import node_state
from enforcer.model.disks import disk_facts
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Lease, NodeRecord
from enforcer.model.node_state import Guard


class OtherNodes:
    def __init__(self, here: str, records: Iterable[NodeRecord], leases: Iterable[Lease]) -> None:
        self._records = {each.holder.node: each for each in records if each.holder.node != here}
        self._told = {name: disk_facts.read(each.luns) for name, each in self._records.items()}
        self.live = sorted(name for name, each in self._records.items() if each.live)
        self._leases = [each for each in leases if each.holder.node in self.live]

    def seen(self) -> SeenBy:
        """Map each LUN to the nodes that list it."""
        seen: dict[str, frozenset[str]] = {}
        for name, told in self._told.items():
            seen |= {lun: seen.get(lun, frozenset()) | {name} for lun in told.luns}
        return seen

    def uses(self) -> Iterator[tuple[str, ResourceId, Mode]]:
        """Yield each use of a live node. One on a claimed disk gets its lease as soon as this node lists that."""
        yield from ((each.holder.node, each.resource, each.mode) for each in self._leases)
        yield from ((name, x.resource, Mode.EX) for name in self.live for x in self._told[name].uses if not x.system)

    def only_record(self, trial_digest: str = "") -> bool:
        """Tell whether all live nodes are on trial. Without a disk, only the digest of its policy tells that of one."""
        return bool(self.live) and all(self._records_only(name, trial_digest) for name in self.live)

    def have_policy(self, digest: str) -> bool:
        return any(self._records[name].policy_digest == digest for name in self.live)

    def _records_only(self, name: str, trial_digest: str) -> bool:
        told = self._told[name]
        state = node_state.read(told.state, told.luns | told.former)
        guards = state.guards.values() if state else ()
        found = {guard for each in guards for guard in (each.whole, *(guard for _, guard in each.parts))} - {Guard.OFF}
        return found == {Guard.AUDIT} or (bool(trial_digest) and self._records[name].policy_digest == trial_digest)
