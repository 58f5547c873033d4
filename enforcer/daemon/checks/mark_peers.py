# SPDX-License-Identifier: GPL-2.0-or-later
"""The other nodes as owners of marks: their names, and how they treat a disk, by what they have published. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from enforcer.model import manager_names, node_state
from enforcer.model.disks import disk_facts
from enforcer.model.disks.disk_claims import Claim
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import HeldLease, Holder, NodeRecord
from enforcer.model.node_state import Gate, Guard, NodeState
from enforcer.stores.claims import fence_command


@dataclass(frozen=True, slots=True)
class Peer:
    """Another node of the lease store."""

    node: str
    boot_id: str  # its present or last one
    live: bool
    names: frozenset[str]  # that it may have in a mark
    state: NodeState | None  # of that boot
    unleased: frozenset[str] | None  # see ``Published.unleased``
    damaged: bool = False  # a record of it cannot be read, so it may have said anything
    claims: Mapping[str, Claim] = field(default_factory=dict)
    manager_name: str = ""  # that this boot has recorded

    def is_called(self, name: str) -> bool:
        """Tell whether the cluster manager may mean this node by that name."""
        return manager_names.fits(name, self.node, self.manager_name)

    def may_write_unasked(self, disk: Collection[ResourceId]) -> bool:
        """True if it has said that it is detached, only records, or leaves a part of the disk unguarded."""
        if self.state is None:
            return self.damaged
        is_off = self.state.gate is Gate.OFF or self.state.mode != "enforce"
        return is_off or bool(self._guards(disk) - {Guard.ENFORCE})

    def fence_remedy(self) -> str:
        """Tell how to vouch that its last boot is over."""
        return f"make sure that {self.node} is off, then: {fence_command(Holder(self.node, self.boot_id, ''))}"

    def held(self, leases: Iterable[HeldLease], disks: Collection[ResourceId]) -> list[HeldLease]:
        """Select its leases, of any boot, on these disks."""
        return [x for x in leases if x.lease.holder.node == self.node and any(map(x.lease.resource.meets, disks))]

    def doubt(self, disk: Collection[ResourceId]) -> str:
        """Say why it may use the disk without a lease. "" if it enforces on all of it, in a live session."""
        if not self.live:
            return "has no session"
        if self.state is None:
            return "has not reported how it guards this disk"
        if self.may_write_unasked(disk) or self.state.gate is not Gate.ON or not self._guards(disk):
            return "does not enforce leases on this disk"
        if self.unleased is None:
            return "is too old to report whether it uses this disk without a lease"
        if not self.unleased.isdisjoint({disk_facts.ANY_LUN, *(resource.lun for resource in disk)}):
            return "may have a use of this disk that has no lease yet"
        return ""

    def _guards(self, disk: Collection[ResourceId]) -> set[Guard]:
        found = set()
        for resource in disk:
            if lun := self.state and self.state.guards.get(resource.lun):
                found.add(lun.of(resource.path))
                found.update(guard for path, guard in lun.parts if path[: len(resource.path)] == resource.path)
        return found


def peers_in(records: Iterable[NodeRecord], here: str) -> list[Peer]:
    """Make one peer of all records of a node. After a reboot, a store may have one for each boot."""
    by_node: dict[str, list[NodeRecord]] = {}
    for record in sorted(records, key=lambda record: (not record.live, not record.luns)):
        by_node.setdefault(record.holder.node, []).append(record)
    return [_peer(found) for node, found in by_node.items() if node != here]


def silent_and_asking(records: Iterable[NodeRecord], *, has_pods: bool) -> dict[str, Peer]:
    """Select the silent nodes whose next boot uses no disk unasked, so that a fencing may end a claim of theirs.

    ``has_pods``: with Kubernetes, a fencing counts for each node.
    """
    return {x.node: x for x in peers_in(records, "") if not x.live and (has_pods or not x.may_write_unasked(()))}


def _peer(records: list[NodeRecord]) -> Peer:
    holder = records[0].holder
    entries = next((each.luns for each in records if each.luns), ())
    told, called = disk_facts.read(entries), manager_names.names_in(entries).get(holder.boot_id, "")
    state = node_state.read(told.state, told.luns | told.former)
    names = frozenset({holder.node, told.host, told.system_id} - {""})
    is_present = state is not None and state.boot_id == holder.boot_id
    damaged = any(each.damaged for each in records)
    state = state if is_present else None
    claims = told.claims or {}
    return Peer(holder.node, holder.boot_id, records[0].live, names, state, told.unleased, damaged, claims, called)
