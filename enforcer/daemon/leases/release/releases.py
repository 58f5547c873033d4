# SPDX-License-Identifier: GPL-2.0-or-later
"""Gives back the leases that nothing uses any more.

First the guard table says CLOSING, so nothing new can start. Then the kernel's counts are read again, because an open
may have slipped in before. Then every device of the resource must prove to be unclaimed. Only then is the
store told. Any doubt on the way leads back to LIVE, never forward.

A few releases run at a time (``release_queue.py``). One that is slow is waited for until somebody else wants its LUN.
One that has failed is tried again after growing pauses. The volumes of one LUN are released side by side, and need the
LUN's turn only for its reservation.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial

from enforcer.daemon.base.portions import in_portions
from enforcer.daemon.base.ticks import next_tick, wait_until
from enforcer.daemon.checks.clean_releases import CleanReleases
from enforcer.daemon.checks.partitions import PartitionTables
from enforcer.daemon.devices.guard.grips import most_specific
from enforcer.daemon.devices.long_waits import lengthened, patiently
from enforcer.daemon.leases.holdings import Held
from enforcer.daemon.leases.ledger import Ledger
from enforcer.daemon.leases.release.release_queue import AT_ONCE, Place, ReleaseQueue
from enforcer.daemon.usage.counts import MOMENT_NS, Uses
from enforcer.daemon.usage.idle_check import Vacancy
from enforcer.model import lifecycle
from enforcer.model.disks.pools import PoolKind, is_pool, pools_in
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.model.disks.volumes import is_change, is_volume
from enforcer.model.kept import Cause, Kept
from enforcer.model.lifecycle import Action
from enforcer.storage.disk_access import PROCESSES
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError, LeaseLost

log = logging.getLogger(__name__)
LEFT_OVER_NS = 3_000_000_000  # how often counts without a use are looked into
RESCAN_USES_NS = 5_000_000_000  # how often uses that the kernel did not count are looked for
ALL_S = 1.0  # how often everything is looked at that is held
REOPENED_POLL_S = 0.1  # how often to ask whether a program is done with a device that it has closed
_LONGEST_PAUSE_S = 8.0  # after a failure; another node may wait for the lease
_LEAVING_S = 2.0  # so long a release keeps its place while it ends a reservation, which also asks the store
_STORE_LATE_S = 3.0  # then a release makes way for a caller who wants its LUN
_STORE_S = 15.0  # a call that got lost must not keep the lease for long after the store is back
_REST = 3  # times the duration of a look that has found a use, until the next look
_LONGEST_REST_S = 60.0
_WORK = "the release of a lease of the same disk"
_NOT_TAKEN_BACK = "the lease store has not released it"
_NOT_RULED_OUT = Kept(Cause.PROCESSES, "a scan of all processes has not ruled out a use")


class Releases:
    """All methods run on the daemon's loop."""

    def __init__(
        self,
        ledger: Ledger,
        uses: Uses,
        partitions: PartitionTables,
        vacancy: Vacancy,
        cleans: CleanReleases,
    ) -> None:
        self._cleans = cleans
        self._ledger, self._held, self._devices = ledger, ledger.held, ledger.devices
        self._uses, self._partitions, self._vacancy = uses, partitions, vacancy
        self._wake, self._giving = asyncio.Event(), dict[ResourceId, asyncio.Task[None]]()
        self._ended: set[ResourceId] | None = set()  # whose uses may have ended; None: of everything
        self._looking: dict[ResourceId, asyncio.Task[None]] = {}  # for uses that were not counted
        self._pauses_s: dict[ResourceId, float] = {}  # of those that have failed: the pause after the next failure
        self._not_before_s: dict[ResourceId, float] = {}  # on the loop's clock; an event ends that
        self._writing_off: asyncio.Task[None] | None = None
        self._wished = ledger.wished  # as the queue knows them
        self.queue = ReleaseQueue(self._is_awaited, self._take_unranked)

    def look_soon(self, resources: Iterable[ResourceId] | None) -> None:
        """Have :meth:`run` look whether these leases can go. ``None``: all of them."""
        named = {h for r in resources or () if (h := most_specific(self._held, r)) is not None}
        for resource in named:
            self._not_before_s.pop(resource, None)
        if resources is None:
            self._ended = None
        elif self._ended is not None:
            self._ended.update(named)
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
                if (self._writing_off is None or self._writing_off.done()) and self._vacancy.gone.suspects():
                    self._writing_off = asyncio.create_task(self._write_off_and_rest())
                ended = self._held.keys() | self._ledger.reservations.left_by_earlier_boots()
                all_at = next_tick(ALL_S)
            async for resource in in_portions(ended.difference(self._giving)):
                if self._has_files(resource):
                    self._held[resource].kept = None
                    self._end_pause(resource)
                elif resource not in self._giving and clock() >= self._not_before_s.get(resource, 0.0):
                    self._giving[resource] = asyncio.create_task(self._give_back(resource))

    async def _write_off_and_rest(self) -> None:
        """Rest as after a look: in an outage, hundreds of maps may wait for their paths for hours."""
        clock = asyncio.get_running_loop().time
        began_s = clock()
        await self._write_off()
        await asyncio.sleep(min(_REST * (clock() - began_s), _LONGEST_REST_S))

    async def _write_off(self) -> None:
        """Let the uses whose disks are gone keep no lease."""
        leases = [held.lease for held in self._held.values()]
        if await self._vacancy.gone.write_off(leases, inherited=any(held.readopted for held in self._held.values())):
            self.look_soon(self._held)

    def _has_files(self, resource: ResourceId) -> bool:
        """True if it is held, and programs or filesystems plainly have it open, or a pool keeps it."""
        held, devices = self._held.get(resource), self._devices.entries.counted_for(resource)
        if held is None:
            return False
        if held.for_one_process:
            return any(map(self._uses.permitted, devices)) or self._for_pool(held)
        return any(self._uses.of(dev)[0] for dev in devices) or self._for_pool(held)

    def _for_pool(self, held: Held) -> bool:
        """True if a pool keeps the lease. Its own stays while a disk that belongs to it is leased."""
        pools = self._devices.table.pools
        members = self._held.members_of(held.lease.resource)
        if members and not pools.former.get(held.lease.resource, set()).issuperset(members):
            return True
        return pools.keeps(held.lease)

    def _is_awaited(self, resource: ResourceId) -> bool:
        held = self._held.get(resource)
        return held is not None and (held.for_one_process or resource in self._ledger.wished)

    def _take_unranked(self) -> set[ResourceId]:
        """Name the resources for which :meth:`_is_awaited` may have changed since the last call."""
        unranked = self._held.unranked
        self._held.unranked = set()
        if self._wished is not self._ledger.wished:
            unranked |= self._wished ^ self._ledger.wished
            self._wished = self._ledger.wished
        return unranked

    async def _give_back(self, resource: ResourceId) -> None:
        """Give one lease back in the background, if nothing uses it. Raises nothing."""
        try:
            self._maps_gone(resource)
            # It polls, because no event tells when the program that has closed the device ends.
            while self._may_be_opened_again(resource):
                crowd = 1 if self._is_awaited(resource) else max(1, len(self._giving) // AT_ONCE)
                await asyncio.sleep(min(crowd * REOPENED_POLL_S, ALL_S))
            await self._in_its_place(resource, lambda: not self._may_be_opened_again(resource))
        except (EnforcerError, OSError) as error:
            log.warning("%s cannot be released yet: %s", resource, str(error) or "no answer")
        except Exception:
            log.exception("cannot release %s; it is kept", resource)
        finally:
            self._giving.pop(resource, None)

    def _may_be_opened_again(self, resource: ResourceId) -> bool:
        moment_ns = 0 if is_change(resource) else MOMENT_NS  # other nodes wait for it
        return self._uses.may_be_opened_again(self._devices.entries.counted_for(resource), moment_ns)

    async def _in_its_place(self, resource: ResourceId, still_due: Callable[[], bool] = lambda: True) -> None:
        """As :meth:`try_release`, but it waits for a place. The look at all processes takes none."""
        held = self._held.get(resource)
        if held is not None and not await self._seems_unused(resource, held):
            return
        async with self.queue.place(resource, last=held is None or resource in self._pauses_s) as place:
            if not still_due():
                return
            try:
                await self._try(resource, held, place)
            finally:
                if held is not None and self._held.get(resource) is held and (held.kept or not held.life.live):
                    self._pause(resource)

    def _pause(self, resource: ResourceId) -> None:
        """The second try comes with the next round: most failures last only a moment."""
        pause_s = self._pauses_s.get(resource, 0.0)
        self._not_before_s[resource] = asyncio.get_running_loop().time() + pause_s
        self._pauses_s[resource] = min(2 * pause_s or ALL_S, _LONGEST_PAUSE_S)

    def _end_pause(self, resource: ResourceId) -> None:
        self._pauses_s.pop(resource, None)
        self._not_before_s.pop(resource, None)

    def _maps_gone(self, resource: ResourceId) -> None:
        """Until an unused disk is given back, a use of a volume must not come to stand on its lease, and keep that."""
        held = self._held.get(resource)
        if held is None or not (held.mapped or held.readopted) or held.permits or self._has_files(resource):
            return
        if self._held.note_maps(resource, mapped=False):
            self._ledger.publish()

    async def release_unused(self) -> None:
        """One pass over everything, now. A LUN that hangs delays no other. Raises nothing."""

        async def one(resource: ResourceId) -> None:
            with contextlib.suppress(EnforcerError, OSError):
                await self._in_its_place(resource)

        await self._write_off()
        await asyncio.gather(*map(one, tuple(self._held)))

    async def try_release(self, resource: ResourceId) -> None:
        """Give one lease back now, if nothing uses it. Raises EnforcerError, OSError, TimeoutError."""
        held = self._held.get(resource)
        if held is None or await self._seems_unused(resource, held):
            await self._try(resource, held, None)

    async def release_in_use(self, resource: ResourceId, is_needless: Callable[[], bool]) -> bool:
        """Give back a lease that its use does not need, and tell whether it has gone. Raises EnforcerError, OSError.

        ``is_needless`` is asked when it is the LUN's turn. A lease stays while its LUN may be reserved.
        """
        async with self._ledger.turns.of([resource], _WORK):
            held = self._held.get(resource)
            if held is None or self._ledger.reservations.concerns(resource.lun) or not is_needless():
                return False
            self._held.happened(resource, lifecycle.Unused())
            self._held.happened(resource, lifecycle.Looked(unused=True))
            self._ledger.publish()
            self._cleans.drop(resource)
            with contextlib.suppress(LeaseLost):  # an earlier try has arrived
                await self._ledger.store.release(frozenset({resource}), held.lease.token)
            self._held.happened(resource, lifecycle.Released())
            self._end_pause(resource)
            self._ledger.publish()
            return True

    async def _seems_unused(self, resource: ResourceId, held: Held) -> bool:
        """Ask the counts, and if need be a look at all processes. That takes long, so it needs no turn on the LUN."""
        if not (self.idle(resource, held) or self._only_in_flight(resource, held)):
            if held.permits or self._has_files(resource):
                held.kept = None
            elif held.readopted and (lost := self._vacancy.lost(unexplained=held.stale)):
                _keep(held, lost)
            return False
        held.uncounted = held.uncounted or self._vacancy.needs_look(resource)
        return not held.uncounted or await self._counted_again(resource, held)

    async def _try(self, resource: ResourceId, held: Held | None, place: Place | None) -> None:
        """Give back a lease that seemed unused. Without a ``place``, somebody waits for this call."""
        turns = self._ledger.turns
        if held is None:
            if not is_pool(resource.lun):
                await self._ledger.reservations.end_earlier(resource.lun, turns.of([resource], _WORK), self._held)
            return
        async with (turns.of_volumes if is_volume(resource) else turns.of)([resource], _WORK):
            if self._held.get(resource) is not held:
                return
            devices = self._devices.entries.counted_for(resource)
            if not held.uncounted:
                held.uncounted = self._vacancy.needs_look(resource) or await self._part_strays(resource, held)
            if held.uncounted:
                return
            left_over = self._uses.in_flight(devices)
            if left_over and not await self._unopened(held, left_over, place):
                return
            unused = not held.permits and (left_over or self.idle(resource, held))  # a use may have begun meanwhile
            if unused and Action.LOOK in self._held.happened(resource, lifecycle.Unused()):
                await self._close(resource, held, left_over, place)

    def _waits_on(self, held: Held, late: Kept) -> bool:
        """Note why a release is late. It is waited for unless somebody else wants its LUN."""
        _keep(held, late)
        return not (self._ledger.turns.wanted(held.lease.resource) or self.queue.wanted(held.lease.resource))

    async def _unopened(self, held: Held, left_over: list[DevNum], place: Place | None) -> bool:
        doubt = Kept(Cause.OPEN, f"something in the kernel may have {left_over[0]} open")
        unopened = await self._uses.unopened(left_over, partial(self._waits_on, held, doubt) if place else None)
        if not unopened:
            _keep(held, doubt)
        return unopened

    async def _close(self, resource: ResourceId, held: Held, left_over: list[DevNum], place: Place | None) -> None:
        """Close the guard's table, look once more, and tell the store. Raises EnforcerError, OSError."""
        self._ledger.publish()
        devices = self._devices.entries.counted_for(
            resource
        )  # a grant whose request was cancelled is not published yet
        looked = released = False
        try:
            if left_over and await self._unopened(held, left_over, place):  # once more: nothing new passes now
                self._uses.write_off(left_over)
            sure = self.idle(resource, held) and not self._vacancy.needs_look(resource)
            sure = sure and not await self._part_strays(resource, held)  # nobody writes a partition table now
            waits_on = partial(self._waits_on, held) if place else None
            look = partial(self._vacancy.doubt, btrfs=_is_for_btrfs(held.lease.facts))
            if sure and (doubt := await look(resource, devices, self._held, not held.refused, waits_on)):
                if self.idle(resource, held):  # otherwise a use has begun meanwhile, and explains it
                    _keep(held, doubt)
                sure = False
            unused = sure and self.idle(resource, held)
            looked = True
            if Action.RELEASE in self._held.happened(resource, lifecycle.Looked(unused)):
                await self._release(resource, held, place)
                released = True
        finally:
            if released:
                self._held.happened(resource, lifecycle.Released())
                self._end_pause(resource)
                self.look_soon(pool.resource for pool in pools_in(held.lease.facts))
                if not resource.path:  # partitions may have got other sizes under it
                    self._devices.catalogue.unsettle(
                        d.dev for d in self._devices.catalogue.on_lun(resource.lun) if d.start
                    )
            elif not looked:
                self._held.happened(resource, lifecycle.Looked(unused=False))
            # sent without an answer: perhaps it is another node's by now. CLOSING until the store has said
            self._ledger.publish()

    async def _release(self, resource: ResourceId, held: Held, place: Place | None) -> None:
        """End the reservation, and then the lease. Raises EnforcerError, OSError."""
        cause, what = Cause.RESERVATION, "its reservation has not ended"
        wait_for = partial(self._store_call, held, place)
        if place is not None and self._ledger.reservations.concerns(resource.lun):
            place.left_s = _LEAVING_S
        try:
            if not is_pool(resource.lun):
                await self._give_up(resource, held)
            cause, what = Cause.STORE, _NOT_TAKEN_BACK
            held.release_sent = True
            await self._cleans.release(held.lease, unused=held.stale, wait_for=wait_for)
        except LeaseLost as lost:
            log.info("%s: already released: %s", resource, lost)
        except (EnforcerError, OSError) as error:
            held.kept = Kept(cause, f"{what}: {str(error) or 'no answer'}")
            raise

    async def _give_up(self, resource: ResourceId, held: Held) -> None:
        """End the reservation if this is the LUN's last lease. No grant may come between that decision and its end."""
        lacks_turn = is_volume(resource) and self._ledger.reservations.wanted
        async with self._ledger.turns.of_luns([resource] if lacks_turn else [], _WORK):
            beside = (self._held[r] for r in self._held.on(resource.lun) if r != resource)
            others = (each.lease for each in beside if not each.release_sent)  # its next use would join anew
            await self._ledger.reservations.give_up(held.lease, others)

    async def _store_call(self, held: Held, place: Place | None, call: Awaitable[None]) -> None:
        """Wait for the store. The release keeps its place meanwhile: more calls would only make a slow store slower."""
        if place is None:
            await call
            return
        place.left_s = math.inf
        late = Kept(Cause.STORE, f"{_NOT_TAKEN_BACK}: no answer")
        resource = held.lease.resource

        def waits_on() -> bool:
            """A volume goes without its LUN's turn. Whoever has that turn may wait behind this call, in the store."""
            return self._waits_on(held, late) and not (is_volume(resource) and self._ledger.turns.taken(resource.lun))

        await patiently(lengthened(call, _STORE_S), _STORE_LATE_S, waits_on)

    def _only_in_flight(self, resource: ResourceId, held: Held) -> bool:
        """True every few seconds at most: nothing is open, but an open seems to be under way that never ends."""
        if held.permits or self._for_pool(held) or boot_ns() - held.left_over_ns < LEFT_OVER_NS:
            return False
        if not self._uses.in_flight(self._devices.entries.counted_for(resource)):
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
        devices = self._devices.entries.counted_for(resource)
        return lifecycle.is_idle(
            permits=bool(held.permits) or self._for_pool(held),
            counted=any(map(used, devices)) or any(map(self._uses.zfs_may_reopen, devices)),
            inherited=held.readopted,
            lun_unknown=held.readopted and self._vacancy.lost_in_use(unexplained=held.stale),  # not for free
        )

    async def _part_strays(self, resource: ResourceId, held: Held) -> bool:
        """True if a part of it is held here, too, and lies elsewhere than its lease says. That uses the whole."""
        trouble = await self._partitions.strayed(resource, self._held.meeting(resource))
        if trouble:
            _keep(held, Kept(Cause.PARTITION, trouble))
        return bool(trouble)

    async def _counted_again(self, resource: ResourceId, held: Held) -> bool:
        """Tell whether a use that the kernel did not count has ended. A look goes on after its caller has left."""
        look = self._looking.get(resource)
        if look is None:
            if boot_ns() - held.looked_ns < RESCAN_USES_NS:
                return False
            held.looked_ns = boot_ns()
            look = self._looking[resource] = asyncio.create_task(self._look(resource, held))
            look.add_done_callback(lambda _: self._looking.pop(resource))
        await asyncio.wait({look}, timeout=PROCESSES.within_s)
        if look.done():
            look.result()
        else:
            _keep(held, _NOT_RULED_OUT)
        return not held.uncounted

    async def _look(self, resource: ResourceId, held: Held) -> None:
        if await self._part_strays(resource, held):
            return
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        devices = self._devices.entries.counted_for(resource)
        held.uncounted = await self._vacancy.used_uncounted(devices)
        known = filter(None, map(self._devices.known.get, devices))
        if held.uncounted and not any(each.device.in_use for each in known):
            _keep(held, _NOT_RULED_OUT)
        elif held.uncounted or (held.kept and held.kept.cause is Cause.PROCESSES):
            held.kept = None
        if held.uncounted:  # such a use may last for months, and slow looks would follow each other all that time
            self._not_before_s[resource] = loop.time() + min(_REST * (loop.time() - began_s), _LONGEST_REST_S)


def _is_for_btrfs(facts: Mapping[str, str]) -> bool:
    """Tell whether a lease was taken for a mount of btrfs, for a tool such as mkfs.btrfs, or for an older mirror."""
    named = facts.get("fstype") == "btrfs" or "btrfs" in facts.get("comm", "")
    return named or any(pool.kind is PoolKind.BTRFS for pool in pools_in(facts))


def _keep(held: Held, kept: Kept) -> None:
    if held.kept != kept:
        log.warning("%s is kept: %s", held.lease.resource, kept.why)
    held.kept = kept
