# SPDX-License-Identifier: GPL-2.0-or-later
"""The other nodes as owners of marks. No I/O.

Their names, and how they guard a disk, come from what they have published.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from enforcer.model import manager_names, node_state
from enforcer.model.disks import disk_facts
from enforcer.model.disks.disk_claims import ClaimKind
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import HeldLease, Holder, NodeRecord
from enforcer.model.node_state import GateState, GuardLevel, NodeState
from enforcer.stores.refusals import fence_command


@dataclass(frozen=True, slots=True)
class MarkPeer:
    """Another node of the lease store."""

    node: str
    boot_id: str  # its present or last one
    live: bool
    names: frozenset[str]  # that it may have in a mark
    state: NodeState | None  # of that boot
    unleased: frozenset[str] | None  # see ``PublishedFacts.unleased``
    damaged: bool = False  # a record of it cannot be read, so it may have said anything
    claims: Mapping[str, ClaimKind] = field(default_factory=dict)
    manager_name: str = ""  # that this boot has recorded

    def has_manager_name(self, name: str) -> bool:
        """Return True if the cluster manager may mean this node by that name."""
        return manager_names.name_matches(name, self.node, self.manager_name)

    def may_write_unguarded(self, disk: Collection[ResourceId]) -> bool:
        """True if it has published that it is detached, only audits, or leaves part of the disk unguarded."""
        if self.state is None:
            return self.damaged
        is_off = self.state.gate is GateState.OFF or self.state.mode != "enforce"
        return is_off or bool(self._guards(disk) - {GuardLevel.ENFORCE})

    def fence_remedy(self) -> str:
        """Return the instructions for confirming that its last boot is over."""
        return f"make sure that {self.node} is off, then: {fence_command(Holder(self.node, self.boot_id, ''))}"

    def leases_on(self, leases: Iterable[HeldLease], disks: Collection[ResourceId]) -> list[HeldLease]:
        """Select its leases, of any boot, on these disks."""
        return [x for x in leases if x.lease.holder.node == self.node and any(map(x.lease.resource.overlaps, disks))]

    def unleased_use_reason(self, disk: Collection[ResourceId]) -> str:
        """Return why it may use the disk without a lease.

        It returns "" if the node enforces on the whole disk, in a live session.
        """
        if not self.live:
            return "has no session"
        if self.state is None:
            return "has not reported how it guards this disk"
        if self.may_write_unguarded(disk) or self.state.gate is not GateState.ON or not self._guards(disk):
            return "does not enforce leases on this disk"
        if self.unleased is None:
            return "is too old to report whether it uses this disk without a lease"
        if not self.unleased.isdisjoint({disk_facts.ANY_LUN, *(resource.lun for resource in disk)}):
            return "may have a use of this disk that has no lease yet"
        return ""

    def _guards(self, disk: Collection[ResourceId]) -> set[GuardLevel]:
        found = set()
        for resource in disk:
            if lun := self.state and self.state.guards.get(resource.lun):
                found.add(lun.level_of(resource.path))
                found.update(guard for path, guard in lun.parts if path[: len(resource.path)] == resource.path)
        return found


def peers_in(records: Iterable[NodeRecord], here: str) -> list[MarkPeer]:
    """Make one peer of all records of a node. After a reboot, a store may have one for each boot."""
    by_node: dict[str, list[NodeRecord]] = {}
    for record in sorted(records, key=lambda record: (not record.live, not record.luns)):
        by_node.setdefault(record.holder.node, []).append(record)
    return [_peer_from_records(found) for node, found in by_node.items() if node != here]


def silent_enforcing_peers(records: Iterable[NodeRecord], *, has_pods: bool) -> dict[str, MarkPeer]:
    """Select the silent nodes whose next boot uses no disk unguarded.

    A fencing may end a claim of such a node.

    ``has_pods``: with Kubernetes, a fencing counts for each node.
    """
    return {x.node: x for x in peers_in(records, "") if not x.live and (has_pods or not x.may_write_unguarded(()))}


def _peer_from_records(records: list[NodeRecord]) -> MarkPeer:
    holder = records[0].holder
    entries = next((each.luns for each in records if each.luns), ())
    published, manager_name = disk_facts.read(entries), manager_names.names_in(entries).get(holder.boot_id, "")
    state = node_state.read(published.state, published.luns | published.former)
    names = frozenset({holder.node, published.host, published.system_id} - {""})
    is_present = state is not None and state.boot_id == holder.boot_id
    damaged = any(each.damaged for each in records)
    state = state if is_present else None
    claims = published.claims or {}
    return MarkPeer(
        holder.node, holder.boot_id, records[0].live, names, state, published.unleased, damaged, claims, manager_name
    )
