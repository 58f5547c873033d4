# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads and writes DiskLeases. It remembers those that this node has a lease in, or was refused by.

A DiskLease without a lease stays only for its records of clean releases. Nothing reports when a volume is deleted, and
the API server scans all objects for each list. So each node deletes the oldest of those that it has left.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from weakref import WeakValueDictionary

from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import UNREADABLE, Holder, Lease
from enforcer.stores.kubernetes import clean_releases
from enforcer.stores.kubernetes.connection.api import GROUP, Json, KubernetesApi
from enforcer.stores.kubernetes.objects import ObjectClient, StoredObject, label
from enforcer.stores.kubernetes.records import DiskLease

_HOLDER = "holder"
_LEFT_BY = "left-by"
_FREE = f"is.{GROUP}/free"  # a label for people who use kubectl
MAX_LEFT = 100  # by one node; a kubelet runs 110 pods by default


class DiskLeaseObjects:
    """The reader and writer of DiskLeases.

    A caller that names a LUN must hold its lock. Every request raises StoreUnavailable.
    """

    def __init__(self, api: KubernetesApi, node: str) -> None:
        self._objects, self._node = ObjectClient(api, "DiskLease", "disk"), node
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self.known: dict[str, DiskLease] = {}
        self.unanswered = False  # a write has got no answer since the last search for this node's leases
        self._last_left = 0  # the version of the last DiskLease that it has left since the last trim

    @asynccontextmanager
    async def locked(self, luns: Iterable[str]) -> AsyncIterator[None]:
        """Lock these LUNs against the other tasks of this process."""
        async with AsyncExitStack() as stack:
            for lun in sorted(set(luns)):
                await stack.enter_async_context(self._locks.setdefault(lun, asyncio.Lock()))
            yield

    async def get(self, lun: str) -> DiskLease | None:
        found = await self._objects.get_decoded(lun, partial(DiskLease.read, before=self.known.get(lun)), self._forget)
        if found is None:
            self.known.pop(lun, None)
            return None
        return self._remember(found)

    def _forget(self, malformed: StoredObject) -> None:
        """Keep a disk that has only refused this node from failing every sweep. A grant reads it anyway."""
        if (disk := self.known.get(malformed.of)) and all(x.holder.node != self._node for x in disk.leases):
            del self.known[malformed.of]

    async def list_for_display(self) -> list[Lease]:
        """List all leases. A malformed DiskLease shows as one lease of the whole disk."""

        def whole(stored: StoredObject) -> tuple[Lease, ...]:
            return (Lease(ResourceId(stored.of), Mode.EX, Holder("?", UNREADABLE, "", ()), 0, ""),)

        disks = await self._objects.all_decoded(lambda stored: DiskLease.read(stored).leases, whole)
        return [lease for leases in disks for lease in leases]

    async def ensure(self, lun: str) -> DiskLease:
        return self._remember(DiskLease.read(await self._objects.ensure(lun), self.known.get(lun)))

    async def read_all(self, holder: str = "", *, since: int | None = None) -> list[DiskLease]:
        """List all, or those in which a node has a lease."""
        return [*map(DiskLease.read, await self._objects.all(holder and label(_HOLDER, holder), since=since))]

    async def write(self, old: DiskLease, leases: Collection[Lease]) -> DiskLease | None:
        """Replace the leases, and delete an empty object. None if it has changed, perhaps by this write."""
        stored = old.stored
        nodes = {lease.holder.node for lease in leases}
        labels = {label(_HOLDER, node) for node in nodes}
        spec = old.spec_with(leases)
        if stays := not leases and bool(clean_releases.read(spec)):
            labels = {label(_LEFT_BY, self._node), _FREE}
        try:
            if old.leases or leases or stays:
                if (done := await self._objects.swap(stored, spec, labels, held=bool(leases))) is None:
                    return None
                stored = done
            new = self._remember(DiskLease.read(stored, old))
            if not leases and not stays:
                await self._objects.delete(stored)
            self._last_left = stored.version if stays else self._last_left
            return new
        except BaseException:
            self.unanswered = True
            raise

    async def change(
        self,
        lun: str,
        change: Callable[[Sequence[Lease]], Sequence[Lease]],
        clean: Mapping[ResourceId, Json] | None = None,
        *,
        force_write: bool = False,
    ) -> None:
        """Write what ``change`` makes of the leases, and read again until that has won.

        ``clean``: the entries of clean releases. Each is written only together with the removal of its lease.
        ``force_write``: write unchanged leases too, because that makes late writes fail.
        """
        while True:
            found = await self.get(lun)
            before = found.leases if found else ()
            if (after := tuple(change(before))) == before and not (force_write and before):
                return
            if found is None:
                await self.ensure(lun)
                continue
            stay = set(map(id, after))
            entries = [clean[x.resource] for x in before if id(x) not in stay and x.resource in clean] if clean else []
            fields = (
                clean_releases.with_entries(found.stored.spec, entries, found.known_clean_releases) if entries else {}
            )
            if await self.write(found.with_fields(fields), after):
                return

    async def remove(
        self, lun: str, should_remove: Callable[[Lease], bool], clean: Mapping[ResourceId, Json] | None = None
    ) -> list[Lease]:
        """Remove some leases, and return them. For ``clean`` see :meth:`change`."""
        gone: list[Lease] = []

        def kept(leases: Sequence[Lease]) -> list[Lease]:
            gone.extend(lease for lease in leases if should_remove(lease) and lease not in gone)
            return [lease for lease in leases if not should_remove(lease)]

        await self.change(lun, kept, clean)
        return gone

    async def clear_clean_releases(self, lun: str, resources: Collection[ResourceId]) -> bool:
        """Delete the records of clean releases of these resources. False if there was none."""
        cleared = False
        while found := await self.get(lun):
            spec = found.stored.spec
            if not (records := [record for record in clean_releases.read(spec) if record.resource in resources]):
                break
            await self.write(found.with_fields(clean_releases.without(spec, records)), found.leases)
            cleared = True
        return cleared

    async def trim(self) -> None:
        """Delete the oldest DiskLeases that this node has left.

        It needs no lock, because each deletion compares.
        """
        if since := self._last_left:
            self._last_left = 0
            left = map(DiskLease.read, await self._objects.all(label(_LEFT_BY, self._node), since=since))
            free = sorted((disk.stored for disk in left if not disk.leases), key=lambda stored: stored.version)
            for stored in free[:-MAX_LEFT]:
                await self._objects.delete(stored)

    async def inherit(self, node: str) -> None:
        """Adopt the free DiskLeases that a retired or dead node has left, so that they get trimmed."""
        for disk in map(DiskLease.read, await self._objects.all(label(_LEFT_BY, node))):
            async with self.locked([disk.stored.of]):
                await self.write(disk, disk.leases)

    def _remember(self, found: DiskLease) -> DiskLease:
        lun = found.stored.of
        if not found.leases:
            self.known.pop(lun, None)
        elif lun in self.known or any(lease.holder.node == self._node for lease in found.leases):
            self.known[lun] = found
        return found
