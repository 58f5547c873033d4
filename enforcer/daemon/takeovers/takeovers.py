# SPDX-License-Identifier: GPL-2.0-or-later
"""Stops the uses of each exclusive lease that was taken over while this node ran on.

It concerns only a use that has had the lease, on a device whose rule is enforced. A use that never had one may be the
rightful one, and the two sides of a hand-over both have a right to write. The stop ends with the last of those uses.
Until then the resource gets no lease here, because all that they have in memory is outdated.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import replace

from enforcer.daemon.base.ticks import next_tick, tick, wait_until
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.guard.guard_leases import most_specific
from enforcer.daemon.leases.holdings import OwnLease
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.takeovers.lease_notes import LeaseNote, LeaseNotes
from enforcer.daemon.takeovers.takeover_proof import find_taken_over
from enforcer.daemon.takeovers.use_stopper import UseStopper
from enforcer.model.deadlines import ROUND_S
from enforcer.model.disks.pools import is_pool, pools_in
from enforcer.model.disks.resource import Device, Mode, ResourceId
from enforcer.model.disks.volumes import is_change
from enforcer.model.findings import Finding, finding
from enforcer.model.lease import SELF_FENCING, Guarantee
from enforcer.model.lifecycle import Phase
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_RESET = "reset this node at once, without an umount; then check the filesystem"


class TakeoverWatch:
    """Detects leases that were taken over, and stops their uses.

    All methods run on the daemon's loop. ``is_evicted(lun)`` is True if the watch of the reservations stops the uses
    there. That watch notices an eviction within ``eviction_s``.
    """

    def __init__(
        self,
        client: LeaseClient,
        state: StoreHealth,
        devices: Devices,
        notes: LeaseNotes,
        stopper: UseStopper,
        notice: Callable[[str, str, Mapping[str, object]], None],
        *,
        is_evicted: Callable[[str], bool],
        eviction_s: float,
    ) -> None:
        self._client, self._state, self._devices = client, state, devices
        self._notes, self._stopper, self._notice = notes, stopper, notice
        self._is_evicted, self._eviction_s = is_evicted, eviction_s
        self._held: Mapping[ResourceId, OwnLease] = {}
        self._unconfirmed = set(notes.leases)  # the store has not shown these to this daemon, or shows them no more
        self._last_tokens: dict[str, int] = {}  # of the LUNs with a note, as the round before has read them
        self._rollbacks = 0
        self._found_s: dict[ResourceId, float] = {}  # when a reserved lease was found to be taken, by the loop's clock
        self._unstoppable: dict[ResourceId, str] = {}  # the devices whose uses could not be stopped
        self._wake = asyncio.Event()

    def on_leases_changed(self, held: Mapping[ResourceId, OwnLease], changed: Collection[ResourceId]) -> None:
        """Follow the leases of this node."""
        self._held = held
        for resource in changed:
            now, before = held.get(resource), self._notes.leases.get(resource)
            is_granted_again = now is not None and now.state.live and before and now.lease.token != before.token
            if before is not None and before.taken and not is_granted_again:
                continue
            if now is not None and now.state.phase is Phase.TAKEN_OVER:
                self._unconfirmed.update([resource] if before else [])
            elif now is None or now.state.uncertain or not _is_exclusive(now):
                self._forget(resource)
            elif now.state.live:
                self._unstoppable.pop(resource, None)
                self._unconfirmed.discard(resource)
                self._notes.put(resource, _note_of(now))

    def is_stopped(self, resource: ResourceId) -> bool:
        """Return True if a resource meets a lease that was taken over, with stopped uses still open."""
        taken = (each for each in self._unconfirmed if each.overlaps(resource) and each not in self._unstoppable)
        return any(self._is_still_used(each) and not self._is_evicted(each.lun) for each in taken)

    def findings(self) -> Iterator[Finding]:
        for resource in sorted(self._unconfirmed):
            if resource in self._unstoppable:
                yield finding("taken-over", str(resource), self._describe(resource), _RESET)
            elif self._notes.leases[resource].stopped and self._is_still_used(resource):
                yield finding("taken-over", str(resource), self._describe(resource))

    async def on_round(self, grants: Mapping[str, tuple[str, int]]) -> None:
        """Check for takeovers before the round acquires a missing lease again.

        That would hide who has had it. ``grants`` has the last grant of each LUN. The round has read them after the
        leases, so they count only in the next one. Raises EnforcerError.
        """
        self._handle_rollback()
        luns = {resource.lun for resource in self._notes.leases}
        earlier, self._last_tokens = self._last_tokens, {lun: grants[lun][1] for lun in luns & grants.keys()}
        for lun in earlier.keys() - {resource.lun for resource in self._unconfirmed}:
            self._notes.put_harmless(lun, earlier[lun])
        if self._rollbacks:
            for resource in self._notes.leases.keys() - self._unconfirmed:
                self._notes.put(resource, replace(self._notes.leases[resource], doubted=False))
        await self._check()

    async def run(self) -> None:
        """Check for takeovers and stop their uses, in endless loops.

        It does not depend on the rounds, which fail early on a fenced node, or wait for a lost answer.
        """
        async with asyncio.TaskGroup() as loops:
            loops.create_task(self._keep_checking())
            loops.create_task(self._keep_stopping())

    async def _keep_checking(self) -> None:
        while True:
            await tick(ROUND_S)
            self._handle_rollback()
            self._notes.retry_write()
            with contextlib.suppress(EnforcerError):
                await self._check()

    async def _keep_stopping(self) -> None:
        while True:
            await wait_until(next_tick(ROUND_S), self._wake)
            self._wake.clear()
            try:
                self._forget_ended()
                await self._stop_due()
            except Exception:
                log.exception("cannot stop the uses of a lease that was taken over; retrying")

    # -- finding a takeover --------------------------------------------------------------------------------------------

    def _handle_rollback(self) -> None:
        if self._rollbacks != self._state.rollbacks:
            self._rollbacks, self._last_tokens = self._state.rollbacks, {}
            for resource, note in list(self._notes.leases.items()):
                self._notes.put(resource, replace(note, doubted=True))

    async def _check(self) -> None:
        notes = self._notes.leases
        unsure = notes.keys() if self._state.barred else self._unconfirmed
        suspects = {each: notes[each].token for each in unsure if not notes[each].taken and self._used_devices(each)}
        if not suspects:
            return
        found = await find_taken_over(self._client, self._notes, suspects)
        for resource in self._with_dependents(r for r in found if r in notes and notes[r].token == suspects[r]):
            if not notes[resource].taken:
                devices = tuple(device.dev for device in self._used_devices(resource))
                self._notes.put(resource, replace(notes[resource], taken=True, devices=devices))
                self._unconfirmed.add(resource)
                self._wake.set()

    def _with_dependents(self, taken: Iterable[ResourceId]) -> list[ResourceId]:
        """Add the leases of the same pool or stack. A mirror that went on with one half would make that the newer."""
        notes, found = self._notes.leases, list(taken)
        for resource in found:  # it grows
            stacks = (each for device in self._used_devices(resource) for each in device.resources)
            more = [*notes[resource].pools, *self._members(resource), *(most_specific(notes, each) for each in stacks)]
            found += [each for each in dict.fromkeys(more) if each is not None and each in notes and each not in found]
        return found

    def _members(self, pool: ResourceId) -> list[ResourceId]:
        return [each for each, note in self._notes.leases.items() if pool in note.pools] if is_pool(pool.lun) else []

    def _devices_under(self, resource: ResourceId) -> list[Device]:
        """List the enforced devices that this lease is the narrowest one for."""
        found = []
        for known in (self._devices.known[dev] for dev in self._devices.catalogue.numbers_inside(resource)):
            inside = (r.with_ancestors() for r in known.device.resources if resource in r.with_ancestors())
            narrower = (each for wholes in inside for each in wholes if len(each.path) > len(resource.path))
            has_own = any(each in self._held or each in self._notes.leases for each in narrower)
            if known.guarding.guarded and not (known.guarding.audit or known.device.system or has_own):
                found.append(known.device)
        return found

    def _used_devices(self, resource: ResourceId) -> list[Device]:
        leases = self._members(resource) or [resource]
        return [device for each in leases for device in self._devices_under(each) if self._stopper.is_used(device.dev)]

    # -- stopping ------------------------------------------------------------------------------------------------------

    async def _stop_due(self) -> None:
        notes = self._notes.leases
        due = [each for each in sorted(self._unconfirmed) if notes[each].taken and self._is_due(each)]
        if not due:
            return
        lost = {device.dev: device for each in due for device in self._devices_under(each)}
        others = (each for each in (*self._held, *notes) if not (each in notes and notes[each].taken))
        unstoppable = await self._stopper.stop(lost.values(), {each.lun for each in others}, "a lease was taken over")
        for resource in (each for each in due if each in notes and notes[each].taken):
            before = self._unstoppable.pop(resource, "")
            if names := ", ".join(
                device.name for device in unstoppable if any(map(resource.overlaps, device.resources))
            ):
                self._unstoppable[resource] = names
            else:
                self._notes.put(resource, replace(notes[resource], stopped=True))
            if not names or names != before:
                log.critical("%s", self._describe(resource))
                self._notice("alarm", self._describe(resource), {"resource": str(resource)})

    def _is_due(self, resource: ResourceId) -> bool:
        """Return True if the uses of a lease must be stopped now.

        Leave a lease to the revoker, the watchdog or the watch of the reservations, if one of them is at work.
        """
        note = self._notes.leases[resource]
        if note.stopped or is_pool(resource.lun) or self._is_evicted(resource.lun) or not self._used_devices(resource):
            return False
        if note.reserved:
            now_s = asyncio.get_running_loop().time()
            return now_s >= self._found_s.setdefault(resource, now_s) + self._eviction_s
        return not note.promises or self._client.session.is_live()

    def _describe(self, resource: ResourceId) -> str:
        if names := self._unstoppable.get(resource):
            return f"{resource}: its lease was taken over, and the use of {names} here cannot be stopped"
        return f"{resource}: its lease was taken over, so its uses here are stopped"

    # -- the end -------------------------------------------------------------------------------------------------------

    def _is_still_used(self, resource: ResourceId) -> bool:
        """Return True if a use from before the takeover goes on.

        Go by the numbers, because the LUN of a device that was cut may be unknown.
        """
        note = self._notes.leases[resource]
        return note.taken and any(map(self._stopper.is_used, note.devices))

    def _forget_ended(self) -> None:
        if self._devices.uses.first_scan_pending or not (self._state.adopted or self._state.error):
            return  # the first round has not scanned for older uses yet
        for resource in sorted(self._unconfirmed):
            note = self._notes.leases[resource]
            is_idle = (
                not self._is_still_used(resource)
                if note.taken
                else not (resource in self._held or self._used_devices(resource))
            )
            if is_idle:
                if note.stopped or resource in self._unstoppable:
                    message = f"{resource}: the uses of the lease that was taken over have ended"
                    self._notice("stop-over", message, {"resource": str(resource)})
                self._forget(resource)
                # Another member of its pool may have been the one that was taken.
                self.on_leases_changed(self._held, [resource])

    def _forget(self, resource: ResourceId) -> None:
        self._notes.put(resource, None)
        self._unconfirmed.discard(resource)
        self._unstoppable.pop(resource, None)
        self._found_s.pop(resource, None)


def _is_exclusive(held: OwnLease) -> bool:
    return held.lease.mode is Mode.EX and held.lease.handover is None and not is_change(held.lease.resource)


def _note_of(held: OwnLease) -> LeaseNote:
    lease = held.lease
    pools = () if is_pool(lease.resource.lun) else tuple(pool.resource for pool in pools_in(lease.facts))
    promises, reserved = lease.guarantee in SELF_FENCING, lease.guarantee is Guarantee.RESERVATION
    return LeaseNote(lease.token, pools, promises, reserved)
