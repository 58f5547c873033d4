# SPDX-License-Identifier: GPL-2.0-or-later
"""Sorts the leases of other nodes into the stacks that would move here together."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from enforcer.daemon.leases.grant.adoption import is_disk
from enforcer.model.disks.pools import is_pool, pools_in
from enforcer.model.disks.resource import Mode
from enforcer.model.disks.volumes import is_change
from enforcer.model.lease import TAKEN_OVER, HeldLease, Lease


@dataclass(frozen=True, slots=True)
class PeerStack:
    """The leases of one grant, or of one pool. Two are equal if they have the same grants."""

    holder: str
    grants: tuple[tuple[object, ...], ...]
    leases: tuple[Lease, ...] = field(compare=False)


def held_by_others(leases: Iterable[HeldLease], node: str) -> list[PeerStack]:
    """List the stacks that other nodes write to, without those that this node has too, as in a hand-over."""
    writers = [held.lease for held in leases if held.liveness not in TAKEN_OVER and _is_for_writing(held.lease)]
    mine = {lease.resource for lease in writers if lease.holder.node == node}
    stacks: dict[tuple[str, object], list[Lease]] = {}
    for lease in (lease for lease in writers if lease.resource not in mine):
        grant = min(pools_in(lease.facts), default=None) or lease.use  # md takes one member after the other
        stacks.setdefault((lease.holder.node, grant), []).append(lease)
    return [
        PeerStack(holder, tuple((x.resource, x.token, x.guarantee) for x in found), tuple(found))
        for (holder, _), found in stacks.items()
    ]


def _is_for_writing(lease: Lease) -> bool:
    resource = lease.resource
    return lease.mode is not Mode.PR and is_disk(resource) and not is_pool(resource.lun) and not is_change(resource)
