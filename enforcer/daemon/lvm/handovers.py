# SPDX-License-Identifier: GPL-2.0-or-later
"""The side of a hand-over that the guest leaves, and the end of it on both sides.

The source names the heir in its own lease. Only then can the heir have a lease beside it. Each of the two ends with
the last use on its own node, and the one that is left becomes an ordinary lease. The store refuses that as long as the
other one is there, so a node that dies in a hand-over frees nothing.

A wish alone proves nothing: the other node may restore a saved state of the guest. Its QEMU must listen on a socket, or
the guest's manager on this node must say that a migration begins.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Sequence
from functools import partial
from shlex import quote

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.holdings import OwnLease
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.wishes import Wishes
from enforcer.daemon.lvm.guest_wishes import GuestWish
from enforcer.model.disks.resource import DevNum, Mode, ResourceId
from enforcer.model.disks.volumes import is_change
from enforcer.model.lease import Claim, Guarantee, Handover, HeldLease, Holder, Lease
from enforcer.storage.disk_access import PROCESS_SCAN_WAIT, DiskAccess, WaitPolicy
from enforcer.storage.guests import helpers as guest_helpers
from enforcer.storage.guests import qemu
from enforcer.storage.guests.managers import WITHIN_S, GuestManagers
from enforcer.stores.exclusion import may_take_over
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

log = logging.getLogger(__name__)
OFFER_S = 30.0  # for the heir to take its lease
KERNEL = 0  # as a writer
MANAGER_WAIT = WaitPolicy(WITHIN_S + 1)
RESERVED = "it is reserved at the storage, which lets only one node write"
UNRESERVE = "stop the guest to move it, or take the LUN out of reservation in [lost]"


class Handovers:
    """Offers and ends hand-overs. It receives each snapshot of the store's leases."""

    def __init__(
        self,
        me: Holder,
        devices: Devices,
        leases: Leases,
        wishes: Wishes,
        disks: DiskAccess,
        *,
        reserved: Callable[[ResourceId], bool],
        managers: GuestManagers | None = None,
    ) -> None:
        """Set up the hand-overs. ``reserved(resource)`` is true if the storage lets only one node write."""
        self._me, self._devices, self._leases, self._wishes, self._disks = me, devices, leases, wishes, disks
        self._managers = managers or GuestManagers(disks.root)
        self._reserved = reserved
        self._until_ns: dict[ResourceId, int] = {}  # of offers; boot clock
        self._wished: set[ResourceId] = set()  # offered for a wish, and not by hand
        self._goes_with: dict[ResourceId, Handover] = {}  # a helper's volume that is offered by hand, and its guest's
        self._answering: dict[Handover, asyncio.Task[None]] = {}

    async def on_snapshot(self, stored: Sequence[HeldLease]) -> None:
        """End the finished hand-overs, and answer wishes. It raises no error of the store."""
        await self._wishes.remove_leftovers(stored)
        wishes = list(filter(None, map(GuestWish.parse, self._wishes.of_others(stored))))
        await self._end_finished(stored, {wish.handover for wish in wishes})
        for wish in wishes:
            if wish.handover not in self._answering and self._may_be_written(wish.resource):
                # a manager or a scan of all processes may take long, and the caller of this has other work
                self._answering[wish.handover] = asyncio.create_task(self._answer(wish))

    def close(self) -> None:
        """Offer nothing more for the wishes that are being answered."""
        for task in self._answering.values():
            task.cancel()

    async def only_writer(self, resources: Collection[ResourceId]) -> qemu.GuestProcess:
        """Return the one process that uses these resources.

        It raises EnforcerError if there is none, or another use. It may also raise TimeoutError.
        """
        return (await self._only_writer(resources))[1]

    async def _only_writer(self, resources: Collection[ResourceId]) -> tuple[int, qemu.GuestProcess]:
        pids = self._writer_pids(resources, await self._writers(resources))
        if not pids or not all(map(self._leases.get, resources)):
            raise EnforcerError("it has no lease of its own here", hint="run this where it is in use; enforcer who")
        if len(pids) > 1 or KERNEL in pids:
            reason = "it is mounted or mapped here" if KERNEL in pids else f"{len(pids)} processes write to it"
            hint = f"enforcer uses {quote(str(min(resources)))}"
            raise EnforcerError(f"{reason}, and only the disk of one guest is handed over", hint=hint)
        pid = pids.pop()
        return pid, await asyncio.to_thread(qemu.read_process, pid)

    async def offer(self, resources: Collection[ResourceId], handover: Handover, for_s: float = OFFER_S) -> None:
        """Name the heir by hand. Raises EnforcerError.

        The heir lets one process in for each token. So the same offer is taken back first, to get a new token.
        """
        before = self._writer_pids(resources, self._leases.uses.writers())
        again = [r for r in resources if (held := self._leases.get(r)) and held.lease.handover == handover]
        if again and (denied := await self._leases.change_terms(again, partial(_claim_with, None))):
            raise EnforcerError(denied.reason, hint=denied.remedy or "wait until that has ended")
        self._wished.difference_update(resources)
        await self._offer(resources, handover, for_s, before)

    async def _offer(
        self, resources: Collection[ResourceId], handover: Handover, for_s: float, before: set[int]
    ) -> None:
        """Name the heir in these leases. ``before`` has the counted writers that the offer is meant for."""
        self._raise_if_reserved(resources)

        def terms(held: OwnLease) -> Claim | None:
            """Return the terms with the offer, or None if the lease cannot be offered.

            Nothing else runs between this and the guard's new entry, which makes every further writer ask.
            """
            alone = held.lease.mode is Mode.EX and not any(number > 0 for number in held.permits)
            same = len(before) <= 1 and self._writer_pids([held.lease.resource], self._leases.uses.writers()) <= before
            return _claim_with(handover, held) if alone and same and held.lease.handover in (None, handover) else None

        self._until_ns.update(dict.fromkeys(resources, boot_ns() + int(for_s * 1e9)))
        if denied := await self._leases.change_terms(resources, terms):
            raise EnforcerError(denied.reason, hint=denied.remedy)
        if any(held.lease.handover is None for held in filter(None, map(self._leases.get, resources))):
            raise EnforcerError("the lease store keeps no hand-overs", hint="set schema = 2 in [store]")

    async def _answer(self, wish: GuestWish) -> None:
        try:
            await self._grant(wish)
        except (EnforcerError, TimeoutError) as error:
            reason = str(error) or "no answer"
            log.warning("%s is not handed over to %s: %s", wish.resource, wish.handover.node, reason)
        finally:
            self._answering.pop(wish.handover, None)

    async def _grant(self, wish: GuestWish) -> None:
        """Offer it with all counted disks of the guest and its helpers, so that the new QEMU waits only once."""
        self._raise_if_reserved([wish.resource])
        if not wish.listens:
            await self._disks.ask(MANAGER_WAIT, wish.guest, partial(self._managers.confirm_migration, wish.guest))
        pid, writer = await self._only_writer([wish.resource])
        if (writer.guest or await self._guest_served_by(pid)) != wish.guest:
            raise EnforcerError("another guest uses it" if writer.guest else "its writer is not tied to that guest")
        helpers = []
        if writer.may_have_helpers:
            helpers = await self._disks.ask(guest_helpers.HELPER_SCAN_WAIT, pid, partial(guest_helpers.helpers_of, pid))
        writers = await self._writers([wish.resource])
        for helper in helpers:
            if not wish.handles_helpers:
                self._require_helper_offers(helper, wish.handover, writers)
            elif helper.tied:
                with contextlib.suppress(EnforcerError):  # then the target wishes for that volume, and the log says why
                    await self._offer_all_of(helper.pid, wish, writers)
        await self._offer_all_of(pid, wish, writers)

    async def _guest_served_by(self, pid: int) -> str:
        served = await self._disks.ask(guest_helpers.HELPER_SCAN_WAIT, pid, partial(guest_helpers.guest_of, pid))
        return served.qemu.guest if served else ""

    def _require_helper_offers(
        self, helper: guest_helpers.GuestHelper, guest: Handover, writers: dict[DevNum, set[int]]
    ) -> None:
        """Raise EnforcerError for a helper's volume that is not offered by hand. The guest would die on arrival."""
        for lease in (
            lease for lease, _ in self._leases.held() if helper.pid in self._writer_pids([lease.resource], writers)
        ):
            if lease.handover is None or lease.handover.node != guest.node:
                name = for_terminal(lease.facts.get("volume", "")) or lease.resource
                message = f"{guest.node} would refuse {name} to the guest's {for_terminal(helper.process.comm)}"
                raise EnforcerError(f"{message}; upgrade it, or first run: enforcer handover {name} --to {guest.node}")
            self._goes_with[lease.resource] = guest

    async def _offer_all_of(self, pid: int, wish: GuestWish, writers: dict[DevNum, set[int]]) -> None:
        """Offer what only this process writes."""
        free = [
            lease for lease, _ in self._leases.held() if self._can_be_offered(lease) and not self._is_reserved(lease)
        ]
        known = [
            lease.resource
            for lease in free
            if lease.resource == wish.resource or self._are_uses_counted([lease.resource])
        ]
        if resources := [r for r in known if self._writer_pids([r], writers) == {pid}]:
            self._wished.update(resources)
            await self._offer(
                resources, wish.handover, OFFER_S, self._writer_pids(resources, self._leases.uses.writers())
            )

    def _can_be_offered(self, lease: Lease) -> bool:
        held = self._leases.get(lease.resource)
        return not is_change(lease.resource) and (lease.handover is None or (held is not None and held.unconfirmed))

    def _is_reserved(self, lease: Lease) -> bool:
        whole = (
            lease.guarantee is Guarantee.RESERVATION and not lease.resource.path
        )  # the members of a LUN share its parts
        return whole or self._reserved(lease.resource)

    def _raise_if_reserved(self, resources: Collection[ResourceId]) -> None:
        """Raise EnforcerError if one of these resources is reserved.

        The heir would take the reservation, and the guest could not write here any more.
        """
        if any(self._is_reserved(held.lease) for held in filter(None, map(self._leases.get, resources))):
            raise EnforcerError(RESERVED, hint=UNRESERVE)

    async def _end_finished(self, stored: Sequence[HeldLease], wished: Collection[Handover]) -> None:
        mine = {lease.resource: lease.handover for lease, _ in self._leases.held() if lease.handover}
        self._until_ns = {r: self._until_ns.get(r, boot_ns() + int(OFFER_S * 1e9)) for r in mine} | {
            r: until_ns for r, until_ns in self._until_ns.items() if until_ns > boot_ns()
        }
        others = partners(stored, self._me) if mine else {}
        alive = {*wished, *(lease.handover for lease in others.values())}
        self._wished &= self._until_ns.keys()
        self._goes_with = {r: guest for r, guest in self._goes_with.items() if r in mine}
        for resource, handover in mine.items():
            given_up = resource in self._wished and handover not in alive  # a restore could take it
            if resource in others:
                self._until_ns[resource] = 0  # it was taken, so it ends when the other lease does
            elif resource in self._goes_with and self._goes_with[resource] in alive:
                continue  # an older target takes it only when the guest has arrived, which may take hours
            elif handover.goes_to(self._me) or given_up or boot_ns() > self._until_ns[resource]:
                await self._leases.change_terms([resource], partial(_claim_with, None))

    def _writer_pids(self, resources: Collection[ResourceId], writers: dict[DevNum, set[int]]) -> set[int]:
        return {
            pid for r in resources for dev in self._devices.entries.devices_keeping(r) for pid in writers.get(dev, ())
        }

    def _may_be_written(self, resource: ResourceId) -> bool:
        """Return True if there may be something to hand over. A lease without a writer is released instead."""
        if not self._leases.get(resource):
            return False
        return not self._are_uses_counted([resource]) or bool(
            self._writer_pids([resource], self._leases.uses.writers())
        )

    def _are_uses_counted(self, resources: Collection[ResourceId]) -> bool:
        """False if a use of these may have begun before the kernel counted."""
        devices = [dev for r in resources for dev in self._devices.entries.devices_keeping(r)]
        return not self._devices.uses.has_uncounted_use(devices)

    async def _writers(self, resources: Collection[ResourceId]) -> dict[DevNum, set[int]]:
        """Return the writers by device: all for these resources, and at least the counted ones for others.

        It raises TimeoutError.
        """
        async with asyncio.timeout(PROCESS_SCAN_WAIT.within_s):  # a migration waits no longer
            scanned = {} if self._are_uses_counted(resources) else await self._disks.process_scanner.scan()
        found = self._leases.uses.writers()
        for dev, used in scanned.items():
            found.setdefault(dev, set()).update(writer.pid for writer in used.writers)
            # A path is no use.
            mapped = used.holders and not await asyncio.to_thread(self._devices.uses.has_only_carriers, dev)
            if used.mounted_at or used.swap or mapped or used.export or used.claimed or used.written:
                found[dev].add(KERNEL)
        return found


def partners(stored: Sequence[HeldLease], me: Holder) -> dict[ResourceId, Lease]:
    """The leases of other nodes that may still write."""
    others = (held for held in stored if held.lease.holder.node != me.node and not may_take_over(held))
    return {held.lease.resource: held.lease for held in others}


def _claim_with(handover: Handover | None, held: OwnLease) -> Claim:
    return Claim(held.lease.resource, held.lease.mode, held.lease.extents, handover)
