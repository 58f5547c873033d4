# SPDX-License-Identifier: GPL-2.0-or-later
"""Acquires and releases leases.

**A grant** reads the DiskLease of each LUN, then the copies that nodes keep of their leases on it, then the sessions of
the blocking nodes. It writes each DiskLease with the version that it has read, then its own copy, and then it reads the
DiskLease again. So if somebody deletes that by force later, whoever creates it again finds the copy.

**A token** is the highest version of the set's objects, above the base of the last rebuild. Each write raises the
version of its object, and an object that is created again begins above all earlier versions.

**A set** writes its new leases beside the old ones, in the order of the LUNs. If all writes succeed, it removes the old
ones, and otherwise the new ones. A takeover needs no more than that: a fencing fact or a later boot stays true.

**A late write** fails, or leaves a lease of its sender that nobody uses. So a lease that is not ``confirmed`` is
rewritten before it is used.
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
from enforcer.stores.etcd.records import utc_now
from enforcer.stores.exclusion import Ruling, check_released, nearby_records, needs_join, without
from enforcer.stores.kubernetes import clean_releases
from enforcer.stores.kubernetes.parts import StoreParts
from enforcer.stores.kubernetes.records import DiskLease, StoreState
from enforcer.stores.refusals import make_refusal

POLL_S = 0.25  # while this node joins


class KubernetesGrants:
    """Acquires and releases this node's leases. Every method raises StoreUnavailable."""

    def __init__(self, parts: StoreParts) -> None:
        self._parts, self._disks, self._own = parts, parts.disk_leases, parts.own
        self._known_tokens: dict[ResourceId, int] = {}  # tokens that this process has handed out

    async def acquire(
        self, claims: frozenset[Claim], facts: Mapping[str, str], joining: asyncio.Event
    ) -> Granted | Denied:
        """Try until the store decides. ``joining`` is set while this call waits for the join. Raises LeaseLost."""
        luns, readiness, pause_s = sorted({claim.resource.lun for claim in claims}), self._parts.readiness, 0.02
        while True:
            joining.clear()
            state = await readiness.check()
            if readiness.join_wait_reason and needs_join(claims):
                joining.set()
                while readiness.join_wait_reason:  # noqa: ASYNC110, no event signals it
                    await asyncio.sleep(POLL_S)
                continue
            async with self._disks.locked(luns):
                if answer := await self._try_acquire(claims, facts, luns, state):
                    return answer
            await asyncio.sleep(random.uniform(0, pause_s))
            pause_s = min(2 * pause_s, 0.5)

    async def _try_acquire(
        self, claims: frozenset[Claim], facts: Mapping[str, str], luns: Sequence[str], state: StoreState
    ) -> Granted | Denied | None:
        parts, disks = self._parts, [await self._disks.ensure(lun) for lun in luns]
        leases = [lease for disk in disks for lease in disk.leases]
        ruling = await parts.judge_claims(claims, leases)
        if not ruling.blocking:
            since = await self._own.touch()  # costs less than a linearizable list
            for disk in disks:
                leases += await parts.leases_only_in_copies(disk.stored.of, disk.leases, state, since)
            ruling = await parts.judge_claims(claims, leases)
        if ruling.blocking:
            await self._clean_up_after_refusal(disks)
            return make_refusal(ruling.blocking)
        if token := ruling.reusable_token({r: parts.confirmed[r].token for r in ruling.wanted if r in parts.confirmed}):
            return self._record_grant(ruling, token, tuple(ruling.mine[r] for r in ruling.wanted))
        token = max([state.base + max(disk.stored.version for disk in disks), *[x.token + 1 for x in leases]])
        new = ruling.leases(token, utc_now(), Guarantee.NONE, facts)
        for resource in ruling.mine:
            parts.confirmed.pop(resource, None)
        if await self._write(disks, ruling, new) and await self._is_still_stored(luns, new, state):
            before = [
                x
                for disk in disks
                for x in clean_releases.read(disk.stored.spec, state.base, disk.known_clean_releases)
            ]
            taken = tuple(record for record in nearby_records(before, new) if record.resource in ruling.wanted)
            return replace(self._record_grant(ruling, token, new), clean_before=taken)
        return None

    async def _clean_up_after_refusal(self, disks: Sequence[DiskLease]) -> None:
        """Watch the disks that are held, and delete the objects that were only created for this try."""
        for disk in disks:
            if disk.leases:
                self._disks.known[disk.stored.of] = disk
            elif not clean_releases.read(disk.stored.spec):
                await self._disks.write(disk, ())

    async def _write(self, disks: Sequence[DiskLease], ruling: Ruling, new: Sequence[Lease]) -> bool:
        token, taken_over = new[0].token, [held.lease for held in ruling.taken_over]

        def is_old(lease: Lease) -> bool:
            return self._own.is_mine(lease) and lease.resource in ruling.wanted and lease.token < token

        def old_among(leases: Sequence[Lease]) -> list[Lease]:
            return [*filter(is_old, nearby_records(leases, new))]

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
        await self._own.write_copies({lun: without(on, old_among(on)) for lun, on in both.items()})
        for lun, leases in written.items():
            if old_among(leases):
                await self._disks.remove(lun, is_old)
        return True

    async def _is_still_stored(self, luns: Sequence[str], new: Sequence[Lease], state: StoreState) -> bool:
        found: list[Lease] = []
        for lun in luns:
            found += nearby_records(disk.leases, new) if (disk := await self._disks.get(lun)) else ()
        return all(lease in found for lease in new) and await self._parts.readiness.state() == state

    def _record_grant(self, ruling: Ruling, token: int, leases: tuple[Lease, ...]) -> Granted:
        fresh = ruling.is_fresh(self._known_tokens)
        self._known_tokens.update(dict.fromkeys(ruling.wanted, token))
        self._parts.confirmed.update((lease.resource, lease) for lease in leases)
        return Granted(token, leases, fresh)

    async def release(self, releases: Sequence[Release]) -> None:
        """Release these leases, as ``LeaseStore.release`` does.

        The copy goes first, because a copy without its lease would bring that back.
        """
        tokens, base = {each.resource: each.token for each in releases}, self._parts.readiness.base

        def is_released(lease: Lease) -> bool:
            return lease.token == tokens.get(lease.resource) and self._own.is_mine(lease)

        luns = {resource.lun for resource in tokens}
        entries = {each.resource: clean_releases.make_entry(each.clean, base) for each in releases if each.clean}
        async with self._disks.locked(luns):
            for resource, token in tokens.items():
                self._parts.confirmed.pop(resource, None)
                if self._known_tokens.get(resource) == token:
                    del self._known_tokens[resource]
            copies = (await self._own.read()).copies
            gone = {lease.resource for lun in luns for lease in copies.get(lun, ()) if is_released(lease)}
            await self._own.drop_copies(is_released)
            for lun in luns:
                gone.update(lease.resource for lease in await self._disks.remove(lun, is_released, entries))
        check_released([each for each in releases if each.resource not in gone])

    async def add_facts(self, resources: Collection[ResourceId], facts: Mapping[str, str]) -> None:
        """Add facts for people to this boot's leases of these resources. The tokens stay."""

        def with_facts(leases: Sequence[Lease]) -> list[Lease]:
            ours = [self._own.is_mine(lease) and lease.resource in resources for lease in leases]
            return [
                replace(lease, facts=trim_facts({**facts, **lease.facts, **facts})) if mine else lease
                for lease, mine in zip(leases, ours, strict=True)
            ]

        for lun in {resource.lun for resource in resources}:
            async with self._disks.locked([lun]):
                await self._disks.change(lun, with_facts)
