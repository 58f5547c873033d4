# SPDX-License-Identifier: GPL-2.0-or-later
"""A snapshot of the records and the lock space: which nodes are live, and whether this one may join.

Pure: no disk, no daemon.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from enforcer.model.lease import Claim, Guarantee, HeldLease, Holder, Lease, Liveness
from enforcer.stores.exclusion import NodeLiveness, nearby_records
from enforcer.stores.sanlock.area import BODY_BYTES, DeltaLease
from enforcer.stores.sanlock.client import HostState
from enforcer.stores.sanlock.records import NodeEntry, SanlockRecords
from enforcer.util.errors import BadConfiguration, LeaseLost


@dataclass(frozen=True, slots=True)
class SanlockSnapshot:
    """All that was read at one moment."""

    records: SanlockRecords
    liveness: NodeLiveness
    token: int = 0  # under which a write of this step goes
    stalled_hosts: frozenset[int] = frozenset()  # host ids whose renewals have stopped (``standstill.py``)
    reader: str = ""  # the boot id of who has read this
    deltas: Mapping[int, DeltaLease] = field(default_factory=dict)
    used_bytes: int = 0  # of the records
    max_bytes: int = BODY_BYTES
    step_position: int = 0  # how many changes come before this one in its step

    def held(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        found = (lease for lease in self.records.leases if lun is None or lease.resource.lun == lun)
        with_liveness = map(self._with_liveness, found)
        return tuple(sorted(with_liveness, key=lambda h: (h.lease.resource, h.lease.holder.node)))

    def held_near(self, claims: Iterable[Claim]) -> list[HeldLease]:
        """List at least the leases that may block one of the claims, or be replaced by it."""
        return [*map(self._with_liveness, nearby_records(self.records.leases, claims))]

    def _with_liveness(self, lease: Lease) -> HeldLease:
        held = self.liveness.with_liveness(lease)
        if lease.guarantee is not Guarantee.RESERVATION or lease.holder.boot_id == self.reader:
            return held
        entry = self.records.nodes.get(lease.holder.node)
        stopped = held.liveness is Liveness.LIVE and entry is not None and entry.host_id in self.stalled_hosts
        # A clone may have the holder's initiator name too, and then the storage cannot tell the two apart.
        left = held.liveness is Liveness.STRANDED and not held.namesake
        return HeldLease(lease, Liveness.PREEMPTIBLE) if (stopped or left) and self.liveness.steady_contact else held


def with_own_node(
    snapshot: SanlockSnapshot, me: Holder, host_id: int, *, joined: bool, former_names: tuple[str, ...] = ()
) -> SanlockRecords:
    """Return the records with this node in them.

    Raises LeaseLost if it was fenced, BadConfiguration for a clash.

    Once this host has joined, sanlock has made sure that nobody else uses its host id.
    """
    if any((name, me.boot_id) in snapshot.records.fenced for name in (me.node, *former_names)):
        raise LeaseLost("this boot of this node was confirmed fenced", hint="reboot this node")
    nodes = dict(snapshot.records.nodes)
    found = nodes.get(me.node)
    busy = {(lease.holder.node, lease.holder.boot_id) for lease in snapshot.records.leases}
    for entry in snapshot.records.nodes.values():
        other = entry.holder
        same = other.node == me.node
        if (other.boot_id == me.boot_id and same) or same == (entry.host_id == host_id):
            continue
        proven = joined and entry.host_id == host_id
        if (other.node, other.boot_id) in busy or (other.node in snapshot.liveness.present and not proven):
            raise BadConfiguration(
                f"the node name {me.node!r} and the host id {host_id} do not belong together: "
                f"{other.node} (boot id {other.boot_id}) is host id {entry.host_id}",
                hint="give every node a [node] name and a [store] host_id of its own",
            )
        del nodes[other.node]
    if found is None or (found.holder, found.host_id) != (me, host_id):
        nodes[me.node] = NodeEntry(me, host_id)
    return replace(snapshot.records, nodes=nodes)


def is_gone(entry: NodeEntry, deltas: Mapping[int, DeltaLease], states: Mapping[tuple[int, int], HostState]) -> bool:
    """Return True if the host has left, or the local daemon calls it dead.

    One that has joined again, and not published yet, is not gone.
    """
    delta = deltas.get(entry.host_id, DeltaLease(0, 1))
    return not delta.timestamp or states.get((entry.host_id, delta.generation)) is HostState.DEAD
