# SPDX-License-Identifier: GPL-2.0-or-later
"""Takes and gives back leases.

**A grant** reads the DiskLease of each LUN, then the copies that nodes keep of their leases on it, then the sessions of
those in the way. It writes each DiskLease with the version that it has read, then its own copy, and then it reads the
DiskLease again. So if somebody deletes that by force later, whoever creates it anew finds the copy.

**A token** is the highest version of the set's objects, above the base of the last rebuild. Each write raises the
version of its object, and an object that is created anew begins above all earlier versions.

**A set** writes its new leases beside the old ones, in the order of the LUNs. If all writes succeed, it removes the old
ones, and otherwise the new ones. A takeover needs no more than that: a fencing fact or a later boot stays true.

**A late write** fails, or leaves a lease of its sender that nobody uses. So a lease that is not ``sure`` is written
anew before it is used.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from enforcer.model.clean_release import Release
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, Denied, Granted, Guarantee, Lease
from enforcer.model.lease_facts import trim_facts
from enforcer.stores.claims import Ruling, check_released, near, refusal, without
from enforcer.stores.etcd.records import utc_now
from enforcer.stores.kubernetes import cleans
from enforcer.stores.kubernetes.parts import Parts
from enforcer.stores.kubernetes.records import DiskLease, StoreState

POLL_S = 0.25  # while this node joins


class Grants:
    """Every method raises StoreUnavailable."""

    def __init__(self, parts: Parts) -> None:
        self._parts, self._disks, self._own = parts, parts.disk_leases, parts.own
        self._told: dict[ResourceId, int] = {}  # tokens that this process has handed out
        self.waits = False  # the last try has found that this node joins

    async def acquire(self, claims: frozenset[Claim], facts: Mapping[str, str]) -> Granted | Denied:
        """Try until the store decides. Raises LeaseLost."""
        luns, standing, pause_s = sorted({claim.resource.lun for claim in claims}), self._parts.standing, 0.02
        while True:
            self.waits = False
            state = await standing.check()
            if standing.joining and not all(claim.in_use for claim in claims):
                self.waits = True
                while standing.joining:  # noqa: ASYNC110, no event tells
                    await asyncio.sleep(POLL_S)
                continue
            async with self._disks.turn(luns):
                if answer := await self._try(claims, facts, luns, state):
                    return answer
            await asyncio.sleep(random.uniform(0, pause_s))
            pause_s = min(2 * pause_s, 0.5)

    async def _try(
        self, claims: frozenset[Claim], facts: Mapping[str, str], luns: Sequence[str], state: StoreState
    ) -> Granted | Denied | None:
        parts, disks = self._parts, [await self._disks.ensure(lun) for lun in luns]
        leases = [lease for disk in disks for lease in disk.leases]
        ruling = await parts.rule(claims, leases)
        if not ruling.blocking:
            since = await self._own.touch()  # costs less than a linearizable list
            for disk in disks:
                leases += await parts.only_copied(disk.stored.of, disk.leases, state, since)
            ruling = await parts.rule(claims, leases)
        if ruling.blocking:
            await self._refused(disks)
            return refusal(ruling.blocking)
        if token := ruling.permit({r: parts.sure[r].token for r in ruling.wanted if r in parts.sure}):
            return self._granted(ruling, token, tuple(ruling.mine[r] for r in ruling.wanted))
        token = max([state.base + max(disk.stored.version for disk in disks), *[x.token + 1 for x in leases]])
        new = ruling.leases(token, utc_now(), Guarantee.NONE, facts)
        for resource in ruling.mine:
            parts.sure.pop(resource, None)
        if await self._write(disks, ruling, new) and await self._still_there(luns, new, state):
            before = [x for disk in disks for x in cleans.read(disk.stored.spec, state.base, disk.known_cleans)]
            taken = tuple(record for record in near(before, new) if record.resource in ruling.wanted)
            return replace(self._granted(ruling, token, new), clean_before=taken)
        return None

    async def _refused(self, disks: Sequence[DiskLease]) -> None:
        """Watch the disks that are held, and delete the objects that were only created for this try."""
        for disk in disks:
            if disk.leases:
                self._disks.known[disk.stored.of] = disk
            elif not cleans.read(disk.stored.spec):
                await self._disks.write(disk, ())

    async def _write(self, disks: Sequence[DiskLease], ruling: Ruling, new: Sequence[Lease]) -> bool:
        token, taken_over = new[0].token, [held.lease for held in ruling.taken_over]

        def is_old(lease: Lease) -> bool:
            return self._own.is_mine(lease) and lease.resource in ruling.wanted and lease.token < token

        def old_among(leases: Sequence[Lease]) -> list[Lease]:
            return [*filter(is_old, near(leases, new))]

        written: dict[str, list[Lease]] = {}
        for disk in disks:
            lun = disk.stored.of
            kept = without(disk.leases, taken_over if disks[1:] else taken_over + old_among(disk.leases))
            written[lun] = [*kept, *(lease for lease in new if lease.resource.lun == lun)]
            if not await self._disks.write(disk, written[lun]):
                # One LUN alone has lost its old lease if the write was carried out, so its new one must stay.
                for each in written if disks[1:] else ():
                    await self._disks.remove(each, lambda x: self._own.is_mine(x) and x.token == token)
                return False
        # A lease that is only copied must keep its copy.
        copies = (await self._own.read()).copies
        both = {lun: [*on, *copies.get(lun, ())] for lun, on in written.items()}
        await self._own.copy({lun: without(on, old_among(on)) for lun, on in both.items()})
        for lun, leases in written.items():
            if old_among(leases):
                await self._disks.remove(lun, is_old)
        return True

    async def _still_there(self, luns: Sequence[str], new: Sequence[Lease], state: StoreState) -> bool:
        found: list[Lease] = []
        for lun in luns:
            found += near(disk.leases, new) if (disk := await self._disks.get(lun)) else ()
        return all(lease in found for lease in new) and await self._parts.standing.state() == state

    def _granted(self, ruling: Ruling, token: int, leases: tuple[Lease, ...]) -> Granted:
        fresh = ruling.fresh(self._told)
        self._told.update(dict.fromkeys(ruling.wanted, token))
        self._parts.sure.update((lease.resource, lease) for lease in leases)
        return Granted(token, leases, fresh)

    async def release(self, releases: Sequence[Release]) -> None:
        """See LeaseStore.release. The copy goes first, because a copy without its lease would bring that back."""
        tokens, base = {each.resource: each.token for each in releases}, self._parts.standing.base

        def goes(lease: Lease) -> bool:
            return lease.token == tokens.get(lease.resource) and self._own.is_mine(lease)

        luns = {resource.lun for resource in tokens}
        entries = {each.resource: cleans.written(each.clean, base) for each in releases if each.clean}
        async with self._disks.turn(luns):
            for resource, token in tokens.items():
                self._parts.sure.pop(resource, None)
                if self._told.get(resource) == token:
                    del self._told[resource]
            copies = (await self._own.read()).copies
            gone = {lease.resource for lun in luns for lease in copies.get(lun, ()) if goes(lease)}
            await self._own.drop(goes)
            for lun in luns:
                gone.update(lease.resource for lease in await self._disks.remove(lun, goes, entries))
        check_released([each for each in releases if each.resource not in gone])

    async def note(self, resources: Collection[ResourceId], facts: Mapping[str, str]) -> None:
        """Add facts for people to this boot's leases of these resources. The tokens stay."""

        def noted(leases: Sequence[Lease]) -> list[Lease]:
            ours = [self._own.is_mine(lease) and lease.resource in resources for lease in leases]
            return [
                replace(lease, facts=trim_facts({**facts, **lease.facts, **facts})) if mine else lease
                for lease, mine in zip(leases, ours, strict=True)
            ]

        for lun in {resource.lun for resource in resources}:
            async with self._disks.turn([lun]):
                await self._disks.change(lun, noted)
