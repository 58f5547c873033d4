# SPDX-License-Identifier: GPL-2.0-or-later
"""What a node makes of the records and of sanlock's lock space at one moment: who lives, and whether it belongs there.

Pure: no disk, no daemon.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from enforcer.model.lease import Claim, Guarantee, HeldLease, Holder, Lease, Liveness
from enforcer.stores.claims import Witness, near
from enforcer.stores.sanlock.area import BODY_BYTES, Delta
from enforcer.stores.sanlock.client import HostState
from enforcer.stores.sanlock.records import NodeEntry, Records
from enforcer.util.errors import BadConfiguration, LeaseLost


@dataclass(frozen=True, slots=True)
class Moment:
    """All that was read at one moment."""

    records: Records
    witness: Witness
    token: int = 0  # under which a write of this step goes
    still: frozenset[int] = frozenset()  # host ids whose renewals have stopped (``standstill.py``)
    reader: str = ""  # the boot id of who has read this
    deltas: Mapping[int, Delta] = field(default_factory=dict)
    used_bytes: int = 0  # of the records
    most_bytes: int = BODY_BYTES
    place: int = 0  # how many changes come before this one in its step

    def held(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        found = (lease for lease in self.records.leases if lun is None or lease.resource.lun == lun)
        told = map(self._held, found)
        return tuple(sorted(told, key=lambda h: (h.lease.resource, h.lease.holder.node)))

    def held_near(self, claims: Iterable[Claim]) -> list[HeldLease]:
        """List at least the leases that one of the claims may replace or find in its way."""
        return [*map(self._held, near(self.records.leases, claims))]

    def _held(self, lease: Lease) -> HeldLease:
        held = self.witness.held(lease)
        if lease.guarantee is not Guarantee.RESERVATION or lease.holder.boot_id == self.reader:
            return held
        entry = self.records.nodes.get(lease.holder.node)
        stopped = held.liveness is Liveness.LIVE and entry is not None and entry.host_id in self.still
        # A clone may have the holder's initiator name too, and then the storage cannot tell the two apart.
        left = held.liveness is Liveness.STRANDED and not held.namesake
        return HeldLease(lease, Liveness.PREEMPTIBLE) if (stopped or left) and self.witness.watched else held


def registered(now: Moment, me: Holder, host_id: int, *, joined: bool, former_names: tuple[str, ...] = ()) -> Records:
    """The records with this node in them. Raises LeaseLost if it was fenced, BadConfiguration for a clash.

    Once this host has joined, sanlock has made sure that nobody else uses its host id.
    """
    if any((name, me.boot_id) in now.records.fenced for name in (me.node, *former_names)):
        raise LeaseLost("this boot of this node was confirmed fenced", hint="reboot this node")
    nodes = dict(now.records.nodes)
    found = nodes.get(me.node)
    busy = {(lease.holder.node, lease.holder.boot_id) for lease in now.records.leases}
    for entry in now.records.nodes.values():
        other = entry.holder
        same = other.node == me.node
        if (other.boot_id == me.boot_id and same) or same == (entry.host_id == host_id):
            continue
        proven = joined and entry.host_id == host_id
        if (other.node, other.boot_id) in busy or (other.node in now.witness.present and not proven):
            raise BadConfiguration(
                f"the node name {me.node!r} and the host id {host_id} do not belong together: "
                f"{other.node} (boot id {other.boot_id}) is host id {entry.host_id}",
                hint="give every node a [node] name and a [store] host_id of its own",
            )
        del nodes[other.node]
    if found is None or (found.holder, found.host_id) != (me, host_id):
        nodes[me.node] = NodeEntry(me, host_id)
    return replace(now.records, nodes=nodes)


def gone(entry: NodeEntry, deltas: Mapping[int, Delta], states: Mapping[tuple[int, int], HostState]) -> bool:
    """Left, or dead in the eyes of the daemon here. Whoever has joined again, and not told yet, is not gone."""
    delta = deltas.get(entry.host_id, Delta(0, 1))
    return not delta.timestamp or states.get((entry.host_id, delta.generation)) is HostState.DEAD
