# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads and writes DiskLeases. It remembers those that this node has a lease in, or was refused by."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from weakref import WeakValueDictionary

from enforcer.cluster.kubernetes.api import Api
from enforcer.cluster.kubernetes.objects import Objects, label
from enforcer.cluster.kubernetes.records import DiskLease
from enforcer.model.lease import Lease

_HOLDER = "holder"


class DiskLeases:
    """A caller that names a LUN has its turn. Every request raises StoreUnavailable."""

    def __init__(self, api: Api, node: str) -> None:
        self._objects, self._node = Objects(api, "DiskLease", "disk"), node
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self.known: dict[str, DiskLease] = {}
        self.unanswered = False  # a write has got no answer since the last look for this node's leases

    @asynccontextmanager
    async def turn(self, luns: Iterable[str]) -> AsyncIterator[None]:
        """Keep the other tasks of this process away from these LUNs."""
        async with AsyncExitStack() as stack:
            for lun in sorted(set(luns)):
                await stack.enter_async_context(self._turns.setdefault(lun, asyncio.Lock()))
            yield

    async def get(self, lun: str) -> DiskLease | None:
        if (stored := await self._objects.get(lun)) is None:
            self.known.pop(lun, None)
            return None
        return self._note(DiskLease.read(stored))

    async def ensure(self, lun: str) -> DiskLease:
        return self._note(DiskLease.read(await self._objects.ensure(lun)))

    async def all(self, holder: str = "", *, since: int | None = None) -> list[DiskLease]:
        """List all, or those in which a node has a lease."""
        return [*map(DiskLease.read, await self._objects.all(holder and label(_HOLDER, holder), since=since))]

    async def write(self, old: DiskLease, leases: Collection[Lease]) -> DiskLease | None:
        """Replace the leases, and delete an object without any. None if it has changed, perhaps by this write."""
        stored, labels = old.stored, {label(_HOLDER, lease.holder.node) for lease in leases}
        try:
            if old.leases or leases:
                if (done := await self._objects.swap(stored, old.spec_with(leases), labels, held=bool(leases))) is None:
                    return None
                stored = done
            new = self._note(DiskLease.read(stored))
            if not leases:
                await self._objects.delete(stored)
            return new
        except BaseException:
            self.unanswered = True
            raise

    async def change(self, lun: str, change: Callable[[Sequence[Lease]], Sequence[Lease]]) -> None:
        """Write what ``change`` makes of the leases, and read again until that has won."""
        while True:
            found = await self.get(lun)
            before = found.leases if found else ()
            if (after := tuple(change(before))) == before:
                return
            if found is None:
                await self.ensure(lun)
            elif await self.write(found, after):
                return

    async def remove(self, lun: str, goes: Callable[[Lease], bool]) -> list[Lease]:
        """Remove some leases, and return them."""
        gone: list[Lease] = []

        def without(leases: Sequence[Lease]) -> list[Lease]:
            gone.extend(lease for lease in leases if goes(lease) and lease not in gone)
            return [lease for lease in leases if not goes(lease)]

        await self.change(lun, without)
        return gone

    def _note(self, found: DiskLease) -> DiskLease:
        lun = found.stored.of
        if not found.leases:
            self.known.pop(lun, None)
        elif lun in self.known or any(lease.holder.node == self._node for lease in found.leases):
            self.known[lun] = found
        return found
