# SPDX-License-Identifier: GPL-2.0-or-later
"""Emit events when a node that held leases was fenced, and when another one took them over.

It uses what the daemon reads from the lease store anyway. It reads the fencings only if a holder is not live, or if a
lease is another node's now: its holder may have released it, or may have been fenced between two reads.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from enforcer.daemon.control.events import EventPublisher
from enforcer.model.disks.volumes import WISHES
from enforcer.model.events import NODE_FENCED, TAKEN_OVER
from enforcer.model.lease import HeldLease, Liveness
from enforcer.stores.interface import LeaseStore

NodeBoot = tuple[str, str]  # node, boot id


class NodeEvents:
    """Compares each read of all leases with the one before."""

    def __init__(self, event_publisher: EventPublisher, store: LeaseStore) -> None:
        self._event_publisher, self._store = event_publisher, store
        self._before: tuple[HeldLease, ...] | None = None
        self._fenced: set[NodeBoot] = set()

    async def on_leases(self, now: tuple[HeldLease, ...]) -> None:
        """Emit the events for a new read of all leases.

        Raises StoreUnavailable; the next read then emits them.
        """
        before = self._before
        if now is before or now == before:
            return
        moved = _moved(before or (), now)
        if before is None or moved or any(held.liveness is not Liveness.LIVE for held in (*before, *now)):
            fences = await self._store.fences()
            for boot in sorted(fences.keys() - self._fenced if before is not None else ()):
                facts = {"fenced": boot[0], "fenced_boot_id": boot[1], "since": fences[boot]}
                self._event_publisher.emit(NODE_FENCED, facts)
            self._fenced = set(fences)
        for old, new in moved:
            if old.liveness is not Liveness.LIVE or _boot(old) in self._fenced:
                self._event_publisher.emit(TAKEN_OVER, _takeover_facts(old, new))
        self._before = now


def _boot(held: HeldLease) -> NodeBoot:
    return held.lease.holder.node, held.lease.holder.boot_id


def _moved(before: Iterable[HeldLease], now: Collection[HeldLease]) -> list[tuple[HeldLease, HeldLease]]:
    """List the leases that are another node's now, as pairs of old and new. Nodes may also share one."""
    kept = {(held.lease.resource, _boot(held)) for held in now}
    holding = {held.lease.resource: held for held in now}
    return [
        (old, new)
        for old in before
        if (new := holding.get(old.lease.resource)) is not None
        and old.lease.resource.lun != WISHES
        and (old.lease.resource, _boot(old)) not in kept
        and new.lease.holder.node != old.lease.holder.node
        and new.lease.token > old.lease.token
    ]


def _takeover_facts(old: HeldLease, new: HeldLease) -> dict[str, object]:
    return {
        "resource": str(new.lease.resource),
        "token": new.lease.token,
        "holder": new.lease.holder.node,
        "from": old.lease.holder.node,
        "from_boot_id": old.lease.holder.boot_id,
    }
