# SPDX-License-Identifier: GPL-2.0-or-later
"""Releases the leases that are no longer used.

First the guard table is set to CLOSING, so nothing new can start. Then the kernel's counts are read again, because an
open may have slipped in before. Then every device of the resource must prove to be unclaimed. Only then is the lease
released in the store. Any uncertainty leads back to LIVE, never forward.

A few releases run at a time (``release_queue.py``). A slow one is awaited until another task wants its LUN. A failed
one is retried after growing pauses. The volumes of one LUN are released concurrently, and need the LUN's lock only for
its reservation.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.base.ticks import next_tick, wait_until
from enforcer.daemon.checks.clean_releases import CleanReleases
from enforcer.daemon.checks.partitions import PartitionTables
from enforcer.daemon.devices.guard.guard_leases import most_specific
from enforcer.daemon.devices.long_waits import wait_while, with_time_budget
from enforcer.daemon.leases.holdings import OwnLease
from enforcer.daemon.leases.ledger import LeaseLedger
from enforcer.daemon.leases.release.release_queue import MAX_CONCURRENT, ReleaseQueue, ReleaseSlot
from enforcer.daemon.usage.counts import MOMENT_NS, UseCounts
from enforcer.daemon.usage.idle_check import IdleCheck
from enforcer.model import lifecycle
from enforcer.model.disks.pools import PoolKind, is_pool, pools_in
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.model.disks.volumes import is_change, is_volume
from enforcer.model.kept import KeptCause, KeptReason
from enforcer.model.lifecycle import LeaseAction
from enforcer.storage.disk_access import PROCESS_SCAN_WAIT
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError, LeaseLost

log = logging.getLogger(__name__)
LEFT_OVER_NS = 3_000_000_000  # how often counts without a use are investigated
RESCAN_USES_NS = 5_000_000_000  # how often to scan for uses that the kernel did not count
CHECK_ALL_S = 1.0  # how often everything that is held is checked
REOPENED_POLL_S = 0.1  # how often to ask whether a program is done with a device that it has closed
_MAX_PAUSE_S = 8.0  # after a failure; another node may wait for the lease
_LEAVING_S = 2.0  # so long a release keeps its place while it ends a reservation, which also asks the store
_STORE_LATE_S = 3.0  # then a release makes way for a caller who wants its LUN
_STORE_S = 15.0  # a call that got lost must not keep the lease for long after the store is back
_REST_FACTOR = 3  # times the duration of a scan that has found a use, until the next scan
_MAX_REST_S = 60.0
_WORK = "the release of a lease of the same disk"
_NOT_RELEASED = "the lease store has not released it"
_NOT_RULED_OUT = KeptReason(KeptCause.PROCESSES, "a scan of all processes has not ruled out a use")


class LeaseReleaser:
    """Releases unused leases. All methods run on the daemon's loop."""

    def __init__(
        self,
        ledger: LeaseLedger,
        uses: UseCounts,
        partitions: PartitionTables,
        idle_check: IdleCheck,
        clean_releases: CleanReleases,
    ) -> None:
        self._clean_releases = clean_releases
        self._ledger, self._held, self._devices = ledger, ledger.held, ledger.devices
        self._uses, self._partitions, self._idle_check = uses, partitions, idle_check
        self._wake, self._release_tasks = asyncio.Event(), dict[ResourceId, asyncio.Task[None]]()
        self._to_check: set[ResourceId] | None = set()  # whose uses may have ended; None: of everything
        self._scan_tasks: dict[ResourceId, asyncio.Task[None]] = {}  # for uses that were not counted
        self._pauses_s: dict[ResourceId, float] = {}  # of those that have failed: the pause after the next failure
        self._not_before_s: dict[ResourceId, float] = {}  # on the loop's clock; an event ends that
        self._writing_off: asyncio.Task[None] | None = None
        self._wished = ledger.wished  # as the queue knows them
        self.queue = ReleaseQueue(self._is_awaited, self._pop_priority_changes)

    def schedule_check(self, resources: Iterable[ResourceId] | None) -> None:
        """Have :meth:`run` check whether these leases can be released. ``None``: all of them."""
        named = {h for r in resources or () if (h := most_specific(self._held, r)) is not None}
        for resource in named:
            self._not_before_s.pop(resource, None)
        if resources is None:
            self._to_check = None
        elif self._to_check is not None:
            self._to_check.update(named)
        self._wake.set()

    async def run(self) -> None:
        """Release the leases that are no longer used, until cancelled."""
        clock = asyncio.get_running_loop().time
        all_at = clock()  # an event may be lost, so everything is checked again and again
        while True:
            await wait_until(all_at, self._wake)
            self._wake.clear()
            ended, self._to_check = self._to_check, set()
            if ended is None or clock() >= all_at:
                self._devices.classifier.forget_closed()
                if (self._writing_off is None or self._writing_off.done()) and self._idle_check.gone_disks.suspects():
                    self._writing_off = asyncio.create_task(self._write_off_and_rest())
                ended = self._held.keys() | self._ledger.reservations.luns_to_clean_up()
                all_at = next_tick(CHECK_ALL_S)
            async for resource in in_batches(ended.difference(self._release_tasks)):
                if self._is_plainly_used(resource):
                    self._held[resource].kept = None
                    self._reset_backoff(resource)
                elif resource not in self._release_tasks and clock() >= self._not_before_s.get(resource, 0.0):
                    self._release_tasks[resource] = asyncio.create_task(self._release_in_background(resource))

    async def _write_off_and_rest(self) -> None:
        """Write off the uses of gone disks, and then pause as after a scan.

        In an outage, hundreds of maps may wait for their paths for hours.
        """
        clock = asyncio.get_running_loop().time
        began_s = clock()
        await self._write_off()
        await asyncio.sleep(min(_REST_FACTOR * (clock() - began_s), _MAX_REST_S))

    async def _write_off(self) -> None:
        """Let the uses whose disks are gone keep no lease."""
        leases = [held.lease for held in self._held.values()]
        if await self._idle_check.gone_disks.write_off(
            leases, inherited=any(held.readopted for held in self._held.values())
        ):
            self.schedule_check(self._held)

    def _is_plainly_used(self, resource: ResourceId) -> bool:
        """Return True if it is held, and programs or filesystems plainly have it open, or a pool keeps it."""
        held, devices = self._held.get(resource), self._devices.entries.devices_keeping(resource)
        if held is None:
            return False
        if held.for_one_process:
            return any(map(self._uses.permitted_count, devices)) or self._is_kept_by_pool(held)
        return any(self._uses.counts_of(dev)[0] for dev in devices) or self._is_kept_by_pool(held)

    def _is_kept_by_pool(self, held: OwnLease) -> bool:
        """Return True if a pool keeps the lease.

        The pool's own lease stays while a disk that belongs to it is leased.
        """
        pools = self._devices.table.pools
        members = self._held.members_of(held.lease.resource)
        if members and not pools.former_members.get(held.lease.resource, set()).issuperset(members):
            return True
        return pools.must_keep(held.lease)

    def _is_awaited(self, resource: ResourceId) -> bool:
        held = self._held.get(resource)
        return held is not None and (held.for_one_process or resource in self._ledger.wished)

    def _pop_priority_changes(self) -> set[ResourceId]:
        """Name the resources for which :meth:`_is_awaited` may have changed since the last call."""
        unranked = self._held.changed_for_queue
        self._held.changed_for_queue = set()
        if self._wished is not self._ledger.wished:
            unranked |= self._wished ^ self._ledger.wished
            self._wished = self._ledger.wished
        return unranked

    async def _release_in_background(self, resource: ResourceId) -> None:
        """Release one lease in the background, if nothing uses it. Raises nothing."""
        try:
            self._clear_mapped(resource)
            # It polls, because no event reports when the program that has closed the device ends.
            while self._may_be_opened_again(resource):
                crowd = 1 if self._is_awaited(resource) else max(1, len(self._release_tasks) // MAX_CONCURRENT)
                await asyncio.sleep(min(crowd * REOPENED_POLL_S, CHECK_ALL_S))
            await self._release_queued(resource, lambda: not self._may_be_opened_again(resource))
        except (EnforcerError, OSError) as error:
            log.warning("%s cannot be released yet: %s", resource, str(error) or "no answer")
        except Exception:
            log.exception("cannot release %s; it is kept", resource)
        finally:
            self._release_tasks.pop(resource, None)

    def _may_be_opened_again(self, resource: ResourceId) -> bool:
        moment_ns = 0 if is_change(resource) else MOMENT_NS  # other nodes wait for it
        return self._uses.may_be_opened_again(self._devices.entries.devices_keeping(resource), moment_ns)

    async def _release_queued(self, resource: ResourceId, still_due: Callable[[], bool] = lambda: True) -> None:
        """Do the same as :meth:`try_release`, but wait for a slot. The scan of all processes needs none."""
        held = self._held.get(resource)
        if held is not None and not await self._seems_unused(resource, held):
            return
        async with self.queue.slot(resource, low_priority=held is None or resource in self._pauses_s) as slot:
            if not still_due():
                return
            try:
                await self._release_if_unused(resource, held, slot)
            finally:
                if held is not None and self._held.get(resource) is held and (held.kept or not held.state.live):
                    self._back_off(resource)

    def _back_off(self, resource: ResourceId) -> None:
        """Delay the next try after a failure.

        The second try comes with the next round, because most failures last only a moment.
        """
        pause_s = self._pauses_s.get(resource, 0.0)
        self._not_before_s[resource] = asyncio.get_running_loop().time() + pause_s
        self._pauses_s[resource] = min(2 * pause_s or CHECK_ALL_S, _MAX_PAUSE_S)

    def _reset_backoff(self, resource: ResourceId) -> None:
        self._pauses_s.pop(resource, None)
        self._not_before_s.pop(resource, None)

    def _clear_mapped(self, resource: ResourceId) -> None:
        """Record that an unused disk has no maps left.

        Until it is released, a use of a volume must not come to rely on its lease, and keep that.
        """
        held = self._held.get(resource)
        if held is None or not (held.mapped or held.readopted) or held.permits or self._is_plainly_used(resource):
            return
        if self._held.set_mapped(resource, mapped=False):
            self._ledger.publish()

    async def release_unused(self) -> None:
        """Try to release every lease once, now. A LUN that hangs delays no other. Raises nothing."""

        async def one(resource: ResourceId) -> None:
            with contextlib.suppress(EnforcerError, OSError):
                await self._release_queued(resource)

        await self._write_off()
        await asyncio.gather(*map(one, tuple(self._held)))

    async def try_release(self, resource: ResourceId) -> None:
        """Release one lease now, if nothing uses it. Raises EnforcerError, OSError, TimeoutError."""
        held = self._held.get(resource)
        if held is None or await self._seems_unused(resource, held):
            await self._release_if_unused(resource, held, None)

    async def release_in_use(self, resource: ResourceId, is_needless: Callable[[], bool]) -> bool:
        """Release a lease that its use does not need, and return True if it has gone.

        ``is_needless`` is called under the LUN's lock. A lease stays while its LUN may be reserved. Raises
        EnforcerError, OSError.
        """
        async with self._ledger.locks.lock([resource], _WORK):
            held = self._held.get(resource)
            if held is None or self._ledger.reservations.may_have_key(resource.lun) or not is_needless():
                return False
            self._held.apply_event(resource, lifecycle.Unused())
            self._held.apply_event(resource, lifecycle.UsesChecked(unused=True))
            self._ledger.publish()
            self._clean_releases.drop(resource)
            with contextlib.suppress(LeaseLost):  # an earlier try has arrived
                await self._ledger.store.release(frozenset({resource}), held.lease.token)
            self._held.apply_event(resource, lifecycle.Released())
            self._reset_backoff(resource)
            self._ledger.publish()
            return True

    async def _seems_unused(self, resource: ResourceId, held: OwnLease) -> bool:
        """Check the use counts, and scan all processes if need be.

        That takes long, so it runs without the LUN's lock.
        """
        if not (self.is_idle(resource, held) or self._has_stuck_open(resource, held)):
            if held.permits or self._is_plainly_used(resource):
                held.kept = None
            elif held.readopted and (lost := self._idle_check.find_unknown_lun(unexplained=held.unusable)):
                _record_kept(held, lost)
            return False
        held.uncounted = held.uncounted or self._idle_check.needs_scan(resource)
        return not held.uncounted or await self._uncounted_use_ended(resource, held)

    async def _release_if_unused(self, resource: ResourceId, held: OwnLease | None, slot: ReleaseSlot | None) -> None:
        """Release a lease that seemed unused. Without a ``slot``, a caller waits for this call."""
        locks = self._ledger.locks
        if held is None:
            if not is_pool(resource.lun):
                await self._ledger.reservations.clean_up(resource.lun, locks.lock([resource], _WORK), self._held)
            return
        async with (locks.lock_volumes if is_volume(resource) else locks.lock)([resource], _WORK):
            if self._held.get(resource) is not held:
                return
            devices = self._devices.entries.devices_keeping(resource)
            if not held.uncounted:
                held.uncounted = self._idle_check.needs_scan(resource) or await self._has_misplaced_partition(
                    resource, held
                )
            if held.uncounted:
                return
            left_over = self._uses.in_flight(devices)
            if left_over and not await self._are_unopened(held, left_over, slot):
                return
            unused = not held.permits and (left_over or self.is_idle(resource, held))  # a use may have begun meanwhile
            if unused and LeaseAction.CHECK_USES in self._held.apply_event(resource, lifecycle.Unused()):
                await self._close_and_release(resource, held, left_over, slot)

    def _should_keep_waiting(self, held: OwnLease, late: KeptReason) -> bool:
        """Record why a release is late. Return True unless another task wants its LUN."""
        _record_kept(held, late)
        return not (self._ledger.locks.has_waiters(held.lease.resource) or self.queue.has_waiters(held.lease.resource))

    async def _are_unopened(self, held: OwnLease, left_over: list[DevNum], slot: ReleaseSlot | None) -> bool:
        blocker = KeptReason(KeptCause.OPEN, f"something in the kernel may have {left_over[0]} open")
        unopened = await self._uses.are_unopened(
            left_over, partial(self._should_keep_waiting, held, blocker) if slot else None
        )
        if not unopened:
            _record_kept(held, blocker)
        return unopened

    async def _close_and_release(
        self, resource: ResourceId, held: OwnLease, left_over: list[DevNum], slot: ReleaseSlot | None
    ) -> None:
        """Set the guard's entry to CLOSING, check once more, and release the lease in the store.

        Raises EnforcerError, OSError.
        """
        self._ledger.publish()
        devices = self._devices.entries.devices_keeping(
            resource
        )  # a grant whose request was cancelled is not published yet
        checked = released = False
        try:
            if left_over and await self._are_unopened(held, left_over, slot):  # once more: nothing new passes now
                self._uses.write_off(left_over)
            sure = self.is_idle(resource, held) and not self._idle_check.needs_scan(resource)
            # Nobody writes a partition table now.
            sure = sure and not await self._has_misplaced_partition(resource, held)
            keep_waiting = partial(self._should_keep_waiting, held) if slot else None
            check_idle = partial(self._idle_check.reason_to_keep, btrfs=_is_for_btrfs(held.lease.facts))
            if sure and (blocker := await check_idle(resource, devices, self._held, not held.refused, keep_waiting)):
                if self.is_idle(resource, held):  # otherwise a use has begun meanwhile, and explains it
                    _record_kept(held, blocker)
                sure = False
            unused = sure and self.is_idle(resource, held)
            checked = True
            if LeaseAction.RELEASE in self._held.apply_event(resource, lifecycle.UsesChecked(unused)):
                await self._release(resource, held, slot)
                released = True
        finally:
            if released:
                self._held.apply_event(resource, lifecycle.Released())
                self._reset_backoff(resource)
                self.schedule_check(pool.resource for pool in pools_in(held.lease.facts))
                if not resource.path:  # partitions may have got other sizes under it
                    self._devices.catalogue.schedule_rescan(
                        d.dev for d in self._devices.catalogue.on_lun(resource.lun) if d.start
                    )
            elif not checked:
                self._held.apply_event(resource, lifecycle.UsesChecked(unused=False))
            # sent without an answer: perhaps it is another node's by now. CLOSING until the store has said
            self._ledger.publish()

    async def _release(self, resource: ResourceId, held: OwnLease, slot: ReleaseSlot | None) -> None:
        """End the reservation, and then the lease. Raises EnforcerError, OSError."""
        cause, message = KeptCause.RESERVATION, "its reservation has not ended"
        wait_for = partial(self._await_store, held, slot)
        if slot is not None and self._ledger.reservations.may_have_key(resource.lun):
            slot.left_s = _LEAVING_S
        try:
            if not is_pool(resource.lun):
                await self._end_reservation(resource, held)
            cause, message = KeptCause.STORE, _NOT_RELEASED
            held.release_sent = True
            await self._clean_releases.release(held.lease, unused=held.unusable, wait_for=wait_for)
        except LeaseLost as lost:
            log.info("%s: already released: %s", resource, lost)
        except (EnforcerError, OSError) as error:
            held.kept = KeptReason(cause, f"{message}: {str(error) or 'no answer'}")
            raise

    async def _end_reservation(self, resource: ResourceId, held: OwnLease) -> None:
        """End the reservation if this is the LUN's last lease.

        No grant may come between that decision and its end.
        """
        needs_lun_lock = is_volume(resource) and self._ledger.reservations.is_enabled
        async with self._ledger.locks.lock_luns([resource] if needs_lun_lock else [], _WORK):
            beside = (self._held[r] for r in self._held.on_luns(resource.lun) if r != resource)
            others = (each.lease for each in beside if not each.release_sent)  # its next use would join again
            await self._ledger.reservations.leave(held.lease, others)

    async def _await_store(self, held: OwnLease, slot: ReleaseSlot | None, call: Awaitable[None]) -> None:
        """Wait for the store, and keep the slot meanwhile: more calls would only slow it further."""
        if slot is None:
            await call
            return
        slot.left_s = math.inf
        late = KeptReason(KeptCause.STORE, f"{_NOT_RELEASED}: no answer")
        resource = held.lease.resource

        def keep_waiting() -> bool:
            """Return True if the wait for the store should go on.

            A volume is released without its LUN's lock. The holder of that lock may wait behind this call, in the
            store.
            """
            return self._should_keep_waiting(held, late) and not (
                is_volume(resource) and self._ledger.locks.is_locked(resource.lun)
            )

        await wait_while(with_time_budget(call, _STORE_S), _STORE_LATE_S, keep_waiting)

    def _has_stuck_open(self, resource: ResourceId, held: OwnLease) -> bool:
        """Return True if nothing is open, but an open that never ends seems to be under way.

        It does so at most every few seconds.
        """
        if held.permits or self._is_kept_by_pool(held) or boot_ns() - held.left_over_ns < LEFT_OVER_NS:
            return False
        if not self._uses.in_flight(self._devices.entries.devices_keeping(resource)):
            return False
        held.left_over_ns = boot_ns()
        return True

    def is_idle(self, resource: ResourceId, held: OwnLease) -> bool:
        """Return True if no permit is left, and the kernel counts no use."""
        now = boot_ns()
        for request, until_ns in list(held.permits.items()):
            if until_ns < now:
                del held.permits[request]
        # Who waits for such a lease may wait for it to go, and then has a permit until its file counts as permitted.
        used = self._uses.seems_used if held.for_one_process else self._uses.is_busy
        devices = self._devices.entries.devices_keeping(resource)
        return lifecycle.is_idle(
            permits=bool(held.permits) or self._is_kept_by_pool(held),
            counted=any(map(used, devices)) or any(map(self._uses.zfs_may_reopen, devices)),
            inherited=held.readopted,
            # The search is costly, and only matters for an inherited lease.
            lun_unknown=held.readopted and self._idle_check.has_unknown_lun_in_use(unexplained=held.unusable),
        )

    async def _has_misplaced_partition(self, resource: ResourceId, held: OwnLease) -> bool:
        """Return True if a partition of it is held here too, and lies elsewhere than its lease says.

        That is a use of the whole.
        """
        problem = await self._partitions.reason_to_keep_whole(resource, self._held.overlapping(resource))
        if problem:
            _record_kept(held, KeptReason(KeptCause.PARTITION, problem))
        return bool(problem)

    async def _uncounted_use_ended(self, resource: ResourceId, held: OwnLease) -> bool:
        """Return True if a use that the kernel did not count has ended.

        A scan goes on after its caller has left.
        """
        scan = self._scan_tasks.get(resource)
        if scan is None:
            if boot_ns() - held.scanned_ns < RESCAN_USES_NS:
                return False
            held.scanned_ns = boot_ns()
            scan = self._scan_tasks[resource] = asyncio.create_task(self._scan_for_uncounted_use(resource, held))
            scan.add_done_callback(lambda _: self._scan_tasks.pop(resource))
        await asyncio.wait({scan}, timeout=PROCESS_SCAN_WAIT.within_s)
        if scan.done():
            scan.result()
        else:
            _record_kept(held, _NOT_RULED_OUT)
        return not held.uncounted

    async def _scan_for_uncounted_use(self, resource: ResourceId, held: OwnLease) -> None:
        if await self._has_misplaced_partition(resource, held):
            return
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        devices = self._devices.entries.devices_keeping(resource)
        held.uncounted = await self._idle_check.scan_for_uses(devices)
        known = filter(None, map(self._devices.known.get, devices))
        if held.uncounted and not any(each.device.in_use for each in known):
            _record_kept(held, _NOT_RULED_OUT)
        elif held.uncounted or (held.kept and held.kept.cause is KeptCause.PROCESSES):
            held.kept = None
        if held.uncounted:  # such a use may last for months, and slow scans would follow each other all that time
            self._not_before_s[resource] = loop.time() + min(_REST_FACTOR * (loop.time() - began_s), _MAX_REST_S)


def _is_for_btrfs(facts: Mapping[str, str]) -> bool:
    """Return True if a lease is for a mount of btrfs, a tool such as mkfs.btrfs, or an older mirror."""
    named = facts.get("fstype") == "btrfs" or "btrfs" in facts.get("comm", "")
    return named or any(pool.kind is PoolKind.BTRFS for pool in pools_in(facts))


def _record_kept(held: OwnLease, kept: KeptReason) -> None:
    if held.kept != kept:
        log.warning("%s is kept: %s", held.lease.resource, kept.why)
    held.kept = kept
