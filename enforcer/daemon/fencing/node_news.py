# SPDX-License-Identifier: GPL-2.0-or-later
"""Tells when a node that held leases was fenced, and when another one took its leases over.

It goes by what the daemon reads of the lease store anyway. It asks for the fencings only if a holder is not live, or if
a lease is another node's now: its holder may have given it back, or may have been fenced between two looks.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from enforcer.daemon.control.events import News
from enforcer.model.disks.volumes import WISHES
from enforcer.model.events import NODE_FENCED, TAKEN_OVER
from enforcer.model.lease import HeldLease, Liveness
from enforcer.stores.interface import LeaseStore

Boot = tuple[str, str]  # node, boot id


class NodeNews:
    """Compares each look at all leases with the one before."""

    def __init__(self, news: News, store: LeaseStore) -> None:
        self._news, self._store = news, store
        self._before: tuple[HeldLease, ...] | None = None
        self._fenced: set[Boot] = set()

    async def hear(self, now: tuple[HeldLease, ...]) -> None:
        """All leases of the store, as they were just read. Raises StoreUnavailable: the next look tells it."""
        before = self._before
        if now is before or now == before:
            return
        moved = _moved(before or (), now)
        if before is None or moved or any(held.liveness is not Liveness.LIVE for held in (*before, *now)):
            fences = await self._store.fences()
            for boot in sorted(fences.keys() - self._fenced if before is not None else ()):
                facts = {"fenced": boot[0], "fenced_boot_id": boot[1], "since": fences[boot]}
                self._news.happens(NODE_FENCED, facts)
            self._fenced = set(fences)
        for old, new in moved:
            if old.liveness is not Liveness.LIVE or _boot(old) in self._fenced:
                self._news.happens(TAKEN_OVER, _taken_over(old, new))
        self._before = now


def _boot(held: HeldLease) -> Boot:
    return held.lease.holder.node, held.lease.holder.boot_id


def _moved(before: Iterable[HeldLease], now: Collection[HeldLease]) -> list[tuple[HeldLease, HeldLease]]:
    """Leases that are another node's now: as they were, and as they are. Nodes may also share one."""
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


def _taken_over(old: HeldLease, new: HeldLease) -> dict[str, object]:
    return {
        "resource": str(new.lease.resource),
        "token": new.lease.token,
        "holder": new.lease.holder.node,
        "from": old.lease.holder.node,
        "from_boot_id": old.lease.holder.boot_id,
    }
