# SPDX-License-Identifier: GPL-2.0-or-later
"""Gives back the leases that nothing uses any more.

First the guard table says CLOSING, so nothing new can start. Then the kernel's counts are read again, because an open
may have slipped in before. Then every device of the resource must let itself be opened exclusively. Only then is the
store told. Any doubt on the way leads back to LIVE, never forward.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterable

from enforcer.model import lifecycle
from enforcer.model.clock import boot_ns
from enforcer.model.errors import EnforcerError, LeaseLost
from enforcer.model.kept import Cause, Kept
from enforcer.model.lifecycle import Action
from enforcer.model.pools import PoolKind, is_pool, pools_in
from enforcer.model.resource import DevNum, ResourceId
from enforcer.model.volumes import is_change
from enforcer.workflow.disks.clean_releases import CleanReleases
from enforcer.workflow.disks.grips import most_specific
from enforcer.workflow.disks.partitions import PartitionTables
from enforcer.workflow.disks.unused import Vacancy
from enforcer.workflow.disks.use_counts import MOMENT_NS, Uses
from enforcer.workflow.leasing.holdings import Held
from enforcer.workflow.leasing.ledger import Ledger
from enforcer.workflow.portions import in_portions
from enforcer.workflow.ticks import next_tick, wait_until

log = logging.getLogger(__name__)
LEFT_OVER_NS = 3_000_000_000  # how often counts without a use are looked into
RESCAN_USES_NS = 5_000_000_000  # how often uses that the kernel did not count are looked for
ALL_S = 1.0  # how often everything is looked at that is held
REOPENED_POLL_S = 0.1  # how often to ask whether a program is done with a device that it has closed


class Releases:
    """All methods run on the daemon's loop."""

    def __init__(
        self,
        ledger: Ledger,
        uses: Uses,
        partitions: PartitionTables,
        vacancy: Vacancy,
        cleans: CleanReleases | None = None,
    ) -> None:
        self._cleans = cleans
        self._ledger, self._held, self._devices = ledger, ledger.held, ledger.devices
        self._uses, self._partitions, self._vacancy = uses, partitions, vacancy
        self._wake, self._giving = asyncio.Event(), dict[ResourceId, asyncio.Task[None]]()
        self._ended: set[ResourceId] | None = set()  # whose uses may have ended; None: of everything

    def look_soon(self, resources: Iterable[ResourceId] | None) -> None:
        """Have :meth:`run` look whether these leases can go. ``None``: all of them."""
        if resources is None:
            self._ended = None
        elif self._ended is not None:
            self._ended.update(h for r in resources if (h := most_specific(self._held, r)) is not None)
        self._wake.set()

    async def run(self) -> None:
        """Give back what is no longer used; runs until it is cancelled."""
        clock = asyncio.get_running_loop().time
        all_at = clock()  # an event may be lost, so everything is looked at again and again
        while True:
            await wait_until(all_at, self._wake)
            self._wake.clear()
            ended, self._ended = self._ended, set()
            if ended is None or clock() >= all_at:
                self._devices.classifier.forget_closed()
                ended = self._held.keys() | self._ledger.reservations.left_by_earlier_boots()
                all_at = next_tick(ALL_S)
            async for resource in in_portions(ended - self._giving.keys()):
                if self._has_files(resource):
                    self._held[resource].kept = None
                elif resource not in self._giving:
                    self._giving[resource] = asyncio.create_task(self._give_back(resource))

    def _has_files(self, resource: ResourceId) -> bool:
        """True if it is held, and programs or filesystems plainly have it open, or a pool keeps it."""
        held, devices = self._held.get(resource), self._devices.counted_for(resource)
        if held is not None and self._for_pool(held):
            return True
        if held is not None and held.for_one_process:
            return any(map(self._uses.permitted, devices))
        return held is not None and any(self._uses.of(dev)[0] for dev in devices)

    def _for_pool(self, held: Held) -> bool:
        """True if a pool keeps the lease. Nobody watches btrfs and LVM: they keep theirs while a member is leased."""
        resource = held.lease.resource
        if self._held.members_of(resource):
            pools = (pool for pool in pools_in(held.lease.facts) if pool.resource == resource)
            if any(pool.kind in (PoolKind.BTRFS, PoolKind.LVM) for pool in pools):
                return True
        return self._devices.table.pools.keeps(held.lease)

    async def _give_back(self, resource: ResourceId) -> None:
        """A task for each: a disk that hangs delays no other."""
        try:
            self._maps_gone(resource)
            moment_ns = 0 if is_change(resource) else MOMENT_NS  # other nodes wait for it
            # It polls, because no event tells when the program that has closed the device ends.
            while self._uses.may_be_opened_again(self._devices.counted_for(resource), moment_ns):  # noqa: ASYNC110
                await asyncio.sleep(REOPENED_POLL_S)
            await self.try_release(resource)
        except (EnforcerError, OSError) as error:
            log.warning("%s cannot be given back yet: %s", resource, str(error) or "no answer")
        except Exception:
            log.exception("giving back %s failed; it is kept", resource)
        finally:
            self._giving.pop(resource, None)

    def _maps_gone(self, resource: ResourceId) -> None:
        """Until an unused disk is given back, a use of a volume must not come to stand on its lease, and keep that."""
        held = self._held.get(resource)
        if held is None or not (held.mapped or held.readopted) or held.permits or self._has_files(resource):
            return
        if self._held.note_maps(resource, mapped=False):
            self._ledger.publish()

    async def release_unused(self) -> None:
        """One pass over everything, now. A LUN that hangs delays no other. Raises nothing."""

        async def on(lun: str) -> None:
            for resource in self._held.on(lun):
                with contextlib.suppress(EnforcerError, OSError, TimeoutError):
                    await self.try_release(resource)

        await asyncio.gather(*map(on, dict.fromkeys(resource.lun for resource in self._held)))

    async def try_release(self, resource: ResourceId) -> None:
        """Give one lease back if nothing uses it. Raises EnforcerError, OSError, TimeoutError."""
        held = self._held.get(resource)
        if held is None and is_pool(resource.lun):
            return
        if held is None:
            await self._ledger.reservations.end_earlier(resource.lun, self._ledger.turns.of({resource}), self._held)
            return
        if not (self.idle(resource, held) or self._only_in_flight(resource, held)):
            if held.permits or self._has_files(resource):
                held.kept = None
            elif held.readopted and (lost := self._vacancy.lost()):
                _keep(held, lost)
            return
        async with self._ledger.turns.of(frozenset({resource})):
            if self._held.get(resource) is not held:
                return
            devices = self._devices.counted_for(resource)
            if not held.uncounted:
                held.uncounted = self._devices.used_uncounted(devices) or await self._part_strays(resource, held)
            if held.uncounted and not await self._counted_again(resource, held, devices):
                return
            left_over = self._uses.in_flight(devices)
            if left_over and not await self._uses.unopened(left_over):
                _keep(held, Kept(Cause.OPEN, f"something in the kernel may have {left_over[0]} open"))
            elif not held.permits and Action.LOOK in self._held.happened(resource, lifecycle.Unused()):
                await self._close(resource, held, left_over)

    async def _close(self, resource: ResourceId, held: Held, left_over: list[DevNum]) -> None:
        """Close the guard's table, look once more, and tell the store. Raises EnforcerError, OSError."""
        self._ledger.publish()
        devices = self._devices.counted_for(resource)  # a grant whose request was cancelled is not published yet
        looked = released = False
        try:
            if left_over and await self._uses.unopened(left_over):  # once more: nothing new passes now
                self._uses.write_off(left_over)
            sure = self.idle(resource, held) and not self._devices.used_uncounted(devices)
            sure = sure and not await self._part_strays(resource, held)  # nobody writes a partition table now
            if sure and (doubt := await self._vacancy.doubt(resource, devices, self._held, wrote=not held.refused)):
                _keep(held, doubt)
                sure = False
            unused = sure and self.idle(resource, held)
            looked = True
            if Action.RELEASE in self._held.happened(resource, lifecycle.Looked(unused)):
                await self._release(resource, held)
                released = True
        finally:
            if released:
                self._held.happened(resource, lifecycle.Released())
                self.look_soon(pool.resource for pool in pools_in(held.lease.facts))
                if not resource.path:  # partitions may have got other sizes under it
                    self._devices.catalogue.unsettle(d.dev for d in self._devices.on_lun(resource.lun) if d.start)
            elif not looked:
                self._held.happened(resource, lifecycle.Looked(unused=False))
            # sent without an answer: perhaps it is another node's by now. CLOSING until the store has said
            self._ledger.publish()

    async def _release(self, resource: ResourceId, held: Held) -> None:
        """End the reservation, and then the lease. Raises EnforcerError, OSError."""
        cause, what = Cause.RESERVATION, "its reservation has not ended"
        try:
            others = (self._held[r].lease for r in self._held.on(resource.lun) if r != resource)
            if not is_pool(resource.lun):
                await self._ledger.reservations.give_up(held.lease, others)
            cause, what = Cause.STORE, "the lease store has not taken it back"
            if self._cleans is not None:
                await self._cleans.release(held.lease, unused=held.stale)
            else:
                await self._ledger.store.release(frozenset({resource}), held.lease.token)
        except LeaseLost as lost:
            log.info("%s: given back already: %s", resource, lost)
        except (EnforcerError, OSError) as error:
            held.kept = Kept(cause, f"{what}: {str(error) or 'no answer'}")
            raise

    def _only_in_flight(self, resource: ResourceId, held: Held) -> bool:
        """True every few seconds at most: nothing is open, but an open seems to be under way that never ends."""
        if held.permits or self._for_pool(held) or boot_ns() - held.left_over_ns < LEFT_OVER_NS:
            return False
        if not self._uses.in_flight(self._devices.counted_for(resource)):
            return False
        held.left_over_ns = boot_ns()
        return True

    def idle(self, resource: ResourceId, held: Held) -> bool:
        """True if no permit is left, and the kernel counts no use."""
        now = boot_ns()
        for request, until_ns in list(held.permits.items()):
            if until_ns < now:
                del held.permits[request]
        # Who waits for such a lease may wait for it to go, and then has a permit until its file counts as permitted.
        used = self._uses.seems_used if held.for_one_process else self._uses.busy
        devices = self._devices.counted_for(resource)
        return lifecycle.is_idle(
            permits=bool(held.permits) or self._for_pool(held),
            counted=any(map(used, devices)) or any(map(self._uses.zfs_may_reopen, devices)),
            inherited=held.readopted,
            lun_unknown=held.readopted and self._vacancy.lost_in_use(),  # the look is not for free
        )

    async def _part_strays(self, resource: ResourceId, held: Held) -> bool:
        """True if a part of it is held here, too, and lies elsewhere than its lease says. That uses the whole."""
        trouble = await self._partitions.strayed(resource, self._held.meeting(resource))
        if trouble:
            _keep(held, Kept(Cause.PARTITION, trouble))
        return bool(trouble)

    async def _counted_again(self, resource: ResourceId, held: Held, devices: list[DevNum]) -> bool:
        """True once a use that the kernel did not count has ended; looked for every few seconds."""
        if boot_ns() - held.looked_ns < RESCAN_USES_NS:
            return False
        held.looked_ns = boot_ns()
        if await self._part_strays(resource, held):
            return False
        held.uncounted = await self._vacancy.used_uncounted(devices)
        known = filter(None, map(self._devices.known.get, devices))
        if held.uncounted and not any(each.device.in_use for each in known):
            _keep(held, Kept(Cause.PROCESSES, "a look at all processes has not ruled out a use"))
        elif held.uncounted:
            held.kept = None
        return not held.uncounted


def _keep(held: Held, kept: Kept) -> None:
    if held.kept != kept:
        log.warning("%s is kept: %s", held.lease.resource, kept.why)
    held.kept = kept
