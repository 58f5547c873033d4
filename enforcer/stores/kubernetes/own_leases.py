# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps this node's leases and their copies equal, and adopts the leases of an earlier daemon.

Somebody may remove the finalizer of a DiskLease and delete it. Then the holder writes its lease again, from the copy.
If the copy is gone too, the store has lost what it had acknowledged, and the holder stops it.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace

from enforcer.model.disks.resource import Mode
from enforcer.model.lease import Claim, Lease
from enforcer.stores.kubernetes.nodes.readiness import is_deposed
from enforcer.stores.kubernetes.parts import StoreParts
from enforcer.stores.kubernetes.records import NodeDisk, StoreState, oldest_leases

log = logging.getLogger(__name__)


class OwnLeaseSync:
    """Repairs and adopts this node's leases. Every method raises StoreUnavailable."""

    def __init__(self, parts: StoreParts) -> None:
        self._parts, self._disks, self._own = parts, parts.disk_leases, parts.own

    async def check(self, state: StoreState, *, fenced: bool) -> None:
        """Read again each DiskLease that concerns this node and may have changed. Raises StoreStopped."""
        disks, record = self._disks, await self._own.read()
        listed = {disk.stored.of: disk.stored.version for disk in await disks.read_all(self._parts.me.node, since=0)}
        for lun in {*listed, *disks.known, *record.copies, *(resource.lun for resource in self._parts.confirmed)}:
            known = disks.known.get(lun)
            if (
                known is None
                or known.stored.version != listed.get(lun)
                or not self._is_copied(lun, known.leases, record)
            ):
                async with disks.locked([lun]):
                    await (disks.get(lun) if fenced else self._repair(lun, state))

    def _is_copied(self, lun: str, leases: Sequence[Lease], record: NodeDisk) -> bool:
        copies = [lease for lease in record.copies.get(lun, ()) if self._own.is_mine(lease)]
        return copies == oldest_leases(
            lease for lease in leases if self._own.is_mine(lease) and lease.mode is not Mode.PR
        )

    async def _repair(self, lun: str, state: StoreState) -> None:
        parts = self._parts
        while True:
            disk, record = await self._disks.get(lun), await self._own.read()
            leases = disk.leases if disk else ()
            stored = {lease.resource for lease in leases if self._own.is_mine(lease)}
            missing = [x for x in record.copies.get(lun, ()) if self._own.is_mine(x) and x.resource not in stored]
            for resource in {r for r in parts.confirmed if r.lun == lun} - stored - {x.resource for x in missing}:
                await self._handle_lost_lease(parts.confirmed[resource])
            if not missing:
                if not self._is_copied(lun, leases, record):
                    await self._own.write_copies({lun: leases})
                return
            if disk is None:
                await self._disks.ensure(lun)
                continue
            everything = [*leases, *await parts.leases_only_in_copies(lun, leases, state)]
            lease = missing[0]
            if (
                await parts.judge_claims([Claim(lease.resource, lease.mode, lease.extents, lease.handover)], everything)
            ).blocking:
                parts.confirmed.pop(lease.resource, None)
                # The daemon finds that its lease is gone, and raises the alarm.
                await self._own.drop_copies(lease.__eq__)
            elif await self._disks.write(disk, [*leases, lease]):
                log.warning(
                    "%s: its DiskLease had lost our lease (token %d), which is back", lease.resource, lease.token
                )

    async def _handle_lost_lease(self, lease: Lease) -> None:
        parts = self._parts
        # Others may take the lease of a reader that seems gone, and of a node that has just been fenced or replaced.
        session = await parts.sessions.get(parts.me.node)
        if lease.mode is not Mode.PR and not is_deposed(parts.me, session):
            await parts.stops.stop(f"the lease store has lost the lease of {parts.me.node} on {lease.resource}")
            await parts.readiness.state()
        del parts.confirmed[lease.resource]

    async def _luns(self) -> set[str]:
        """Return the LUNs on which any boot of this node has a lease or a copy."""
        record = await self._own.read(anew=True)
        return {*record.copies, *(disk.stored.of for disk in await self._disks.read_all(self._parts.me.node))}

    async def adopt(self) -> tuple[Lease, ...]:
        """Adopt the leases of this boot's earlier sessions, as ``LeaseStore.adopt`` does."""
        parts, state = self._parts, await self._parts.readiness.check()
        luns, ours = await self._luns(), dict[str, list[Lease]]()
        async with self._disks.locked(luns):
            for lun in luns:
                ours[lun] = await self._adopt_lun(lun, state)
            await self._own.write_copies(ours)
            adopted = sorted((lease for leases in ours.values() for lease in leases), key=lambda lease: lease.resource)
            parts.confirmed.update((lease.resource, lease) for lease in adopted)
        return tuple(adopted)

    async def _adopt_lun(self, lun: str, state: StoreState) -> list[Lease]:
        """Adopt this boot's leases on one LUN.

        It writes in any case, because that makes the late writes of the previous daemon fail.
        """
        is_mine = self._own.is_mine
        while True:
            await self._repair(lun, state)
            disk = self._disks.known.get(lun)
            if disk is None or not any(map(is_mine, disk.leases)):
                return []
            ours = [replace(lease, holder=self._parts.me) for lease in oldest_leases(filter(is_mine, disk.leases))]
            if await self._disks.write(disk, [*(lease for lease in disk.leases if not is_mine(lease)), *ours]):
                return ours

    async def forget_old_boots(self) -> tuple[Lease, ...]:
        """Remove the leases and fencing facts of this node's earlier boots that are proven over."""
        me, sessions = self._parts.me, self._parts.sessions
        await self._parts.readiness.check()

        def is_old(lease: Lease) -> bool:
            return lease.holder.node == me.node and me.follows(lease.holder.boot_id)

        luns, gone = await self._luns(), list[Lease]()
        await self._own.drop_copies(is_old)
        for lun in luns:
            async with self._disks.locked([lun]):
                gone += await self._disks.remove(lun, is_old)
        while (session := await sessions.get(me.node)) and any(map(me.follows, session.fenced)):
            facts = {boot: fact for boot, fact in session.stored.spec["fenced"].items() if not me.follows(boot)}
            await sessions.change(session, fenced=facts)
        return tuple(sorted(oldest_leases(gone), key=lambda lease: lease.resource))
