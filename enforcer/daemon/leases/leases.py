# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases of this node: taken before the first use, kept as long as anything uses them, released after the last.

What follows from what happened is decided in ``model/lifecycle.py``, a pure function that tools/model explores.
``acquirer.py`` takes the leases, and ``releaser.py`` releases them. ``lease_parts.py`` builds the parts.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import replace

from enforcer.daemon.checks.marks import MarkChecker
from enforcer.daemon.checks.partitions import PartitionTables
from enforcer.daemon.checks.paths import PathChecks
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.guard.guard_leases import GuardLeaseState, most_specific
from enforcer.daemon.leases.grant.acquirer import MAX_POOLS, LeaseAcquirer
from enforcer.daemon.leases.grant.adoption import AdoptionNote, adopt_with_facts
from enforcer.daemon.leases.grant.disk_checks import DiskChecks
from enforcer.daemon.leases.grant.lease_need import LeaseNeed
from enforcer.daemon.leases.grant.sharing import EXCLUSIVE, LeaseTerms, terms_for_existing_use
from enforcer.daemon.leases.grant.usable import make_usable
from enforcer.daemon.leases.holdings import OwnLease
from enforcer.daemon.leases.ledger import LeaseLedger
from enforcer.daemon.leases.release.idle_luns import IdleLuns
from enforcer.daemon.leases.release.kept_leases import KeptLeases
from enforcer.daemon.leases.release.releaser import LeaseReleaser
from enforcer.daemon.leases.store_comparison import StoreComparison
from enforcer.daemon.leases.waivers import Waivers
from enforcer.daemon.usage.counts import UseCounts
from enforcer.daemon.usage.idle_check import IdleCheck
from enforcer.daemon.usage.readers import Readers
from enforcer.daemon.usage.scans import UsageScanner
from enforcer.model import lifecycle
from enforcer.model.disks.pools import Pool
from enforcer.model.disks.resource import Device, DevNum, Mode, ResourceId
from enforcer.model.lease import Claim, Denied, Granted, HeldLease, Lease, LeaseStatus
from enforcer.model.lease_facts import existing_use_facts
from enforcer.stores.interface import LeaseStore
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
CHANGE_TERMS_S = 15.0  # the caller of a hand-over waits on another node, so its clock is not known here
_NO_REQUEST = 0  # no request has this number


class Leases:
    """The entry point to this node's leases.

    All methods run on the daemon's loop; those for one LUN wait for each other.
    """

    def __init__(
        self,
        store: LeaseStore,
        devices: Devices,
        ledger: LeaseLedger,
        *,
        uses: UseCounts,
        acquirer: LeaseAcquirer,
        releaser: LeaseReleaser,
        comparison: StoreComparison,
        readers: Readers,
        kept: KeptLeases,
        waivers: Waivers,
        paths: PathChecks,
        partitions: PartitionTables,
        mark_checker: MarkChecker,
        idle_luns: IdleLuns,
        idle_check: IdleCheck,
        scans: UsageScanner,
        disk_checks: DiskChecks,
        is_stopped: Callable[[ResourceId], bool],
    ) -> None:
        """Build the parts that acquire and release leases.

        ``is_stopped(resource)``: it has uses that were stopped, because their lease was taken over.
        """
        self._store, self._devices, self._ledger = store, devices, ledger
        self._held, self._others, self._locks = ledger.held, ledger.others, ledger.locks
        self._scans, self._disk_checks = scans, disk_checks
        self.uses = uses
        self.acquirer = acquirer
        self.releaser = releaser
        self.comparison = comparison
        self.readers = readers
        self.kept = kept
        self.waivers = waivers
        self.paths = paths
        self.partitions = partitions
        self.mark_checker = mark_checker
        self.idle_luns = idle_luns
        self.idle_check = idle_check
        self.is_stopped = is_stopped
        # The mode for a use without a lease.
        self.terms_for_existing_use: Callable[[Device], Awaitable[LeaseTerms]] = terms_for_existing_use

    @property
    def last_grants(self) -> Mapping[str, tuple[str, int]]:
        """The node and the token of each LUN's last grant, as the last round has read them."""
        return self._ledger.last_grants

    @property
    def terms_changes(self) -> int:
        """A counter that goes up when a lease gets other extents or another hand-over."""
        return self._held.terms_changes

    def on_terms_changed(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` whenever :attr:`terms_changes` goes up."""
        self._held.on_terms_changed = listener

    def held(self) -> list[tuple[Lease, GuardLeaseState]]:
        """List all leases that are held now."""
        return [(held.lease, held.guard_state) for held in self._held.values()]

    def get(self, resource: ResourceId) -> OwnLease | None:
        """Return the lease of exactly this resource, or None."""
        return self._held.get(resource)

    def current_terms(self, device: Device) -> LeaseTerms:
        """Return the mode and hand-over of the device's lease, unless that is only for readers."""
        lease = next((self._held[r].lease for r in device.resources if r in self._held), None)
        return EXCLUSIVE if lease is None or lease.mode is Mode.PR else LeaseTerms(lease.mode, handover=lease.handover)

    async def change_terms(
        self, resources: Collection[ResourceId], terms: Callable[[OwnLease], Claim | None]
    ) -> Denied | None:
        """Give live leases other extents or another hand-over, in one transaction.

        Returns the refusal, if any. ``terms`` is called under the LUN's lock. If it returns None for a lease, nothing
        is changed.
        """
        asked_ns = boot_ns()
        async with self._locks.lock(resources, "a change of a lease in the lease store"):
            live = [self._held[r] for r in resources if r in self._held and self._held[r].state.live]
            claims = frozenset(filter(None, map(terms, live)))
            if len(claims) < len(resources):
                return Denied(LeaseStatus.UNKNOWN, "its lease or its use has just changed", remedy="try again")
            for claim in claims:
                self._held.tighten(claim)
            self._ledger.publish(resources)
            facts = live[0].lease.facts
            outcome = await self._locks.ask_store(self._store, claims, facts, asked_ns=asked_ns, left_s=CHANGE_TERMS_S)
            if isinstance(outcome, Denied):
                return outcome
            for lease in outcome.leases:
                self._held.apply_event(
                    lease.resource, lifecycle.StoreGranted(lease.token, fresh=False, idle=False), lease
                )
            self._ledger.publish(resources)
            if denied := await self._disk_checks.drop_after_handover(resources):
                log.info("after a hand-over: %s; the next request tries again", denied.reason)
            return None

    def uncertainty(self) -> str:
        """Return the reason why this node cannot list all that it uses; "" if it can."""
        lost = self.idle_check.find_unknown_lun()
        return (
            lost.why
            if lost
            else "a scan of all processes has not ended"
            if self._devices.uses.first_scan_pending
            else ""
        )

    def holds_partition(self, disk: Device, number: int) -> bool:
        """Return True if this node holds the lease of this partition.

        That lease would cover a new partition of the same number at once.
        """
        return any(ResourceId(r.lun, (*r.path, f"p{number}")) in self._held for r in disk.resources)

    def is_inherited(self, resource: ResourceId) -> bool:
        """Return True if this lease is live and re-adopted, so it may be for a device of an unknown LUN."""
        held = self._held.get(resource)
        return held is not None and held.readopted and held.state.live

    def keep_for_lost(self, leases: Iterable[Lease]) -> None:
        """Keep these leases while a device of an unknown LUN is in use: it may get its paths back under them."""
        for held in filter(None, (self._held.get(lease.resource) for lease in leases)):
            held.readopted |= self.idle_check.has_unknown_lun_in_use()

    def has_pools(self, device: Device, pools: Collection[Pool]) -> bool:
        """Return True if the leases of these pools are live here, and were granted with the device's."""
        return self._held.has_pools(device, pools)

    def has_max_pools(self, device: Device) -> bool:
        """Return True if the device's leases have no space to name another pool."""
        return len(set(self._held.pools_of(device.resources))) >= MAX_POOLS

    def pool_leases(self) -> list[Lease]:
        """List the leases of pools."""
        return [self._held[resource].lease for resource in self._held.pools]

    def members_of(self, pool: Pool) -> tuple[ResourceId, ...]:
        """List the leases that name a pool."""
        return self._held.members_of(pool.resource)

    def members_of_lease(self, pool: ResourceId) -> tuple[ResourceId, ...]:
        """List the leases that name the pool with this resource."""
        return self._held.members_of(pool)

    def on_use_ended(self, dev: DevNum) -> None:
        """Schedule a release check for a device whose use may have ended."""
        known = self._devices.known.get(dev)
        self.releaser.schedule_check(known.device.resources if known is not None else None)
        self._devices.classifier.forget_closed()
        self.readers.forget_unused()

    async def acquire(
        self,
        device: Device,
        request: int,
        facts: Mapping[str, str],
        *,
        budget_s: float,
        want: LeaseTerms = EXCLUSIVE,
        vouched: bool = False,
        others: tuple[DevNum, ...] = (),
        pools: frozenset[Pool] = frozenset(),
        takes_over: bool = True,
    ) -> Granted | Denied:
        """Acquire all leases that a use of ``device`` needs, or none, within ``budget_s`` seconds.

        A grant is also a permit for the request with this number: the lease stays until the use has begun and ended, or
        until the permit expires. Errors of the store are never raised. Requests for one LUN queue up. If the store is
        silent, a request that has waited for as long as its budget is denied with the reason of the one before.

        ``vouched``: the cluster manager has ensured that no other node uses the device. ``others``: further devices
        that the same use opens. ``pools``: the pools whose leases an exclusive use needs in the same grant.
        ``takes_over``: a holder that is gone may be evicted, or taken over after its cut.
        """
        pools = pools if want.mode is Mode.EX else frozenset()
        need = LeaseNeed(device, request, facts, want, vouched, others, pools, takes_over=takes_over)
        with self.releaser.queue.throttled():
            return await self.acquirer.acquire(need, budget_s)

    async def acquire_pools(self, device: Device, pools: frozenset[Pool], *, budget_s: float) -> Granted | Denied:
        """Lease pools that run here already, together with a member that has its lease.

        It evicts no node. It differs from :meth:`acquire_for_existing_use`, because the member must keep its
        reservation.
        """
        held = (self._held[h] for r in device.resources if (h := most_specific(self._held, r)) is not None)
        facts = next((each.lease.facts for each in held), {})
        try:
            need = LeaseNeed(
                device, _NO_REQUEST, facts, self.current_terms(device), vouched=True, pools=pools, only_adds_pools=True
            )
            return await self.acquirer.acquire(need, budget_s)
        finally:
            self.acquirer.end_permit(_NO_REQUEST)

    async def acquire_for_existing_use(
        self, device: Device, *, budget_s: float, vouched: bool = False
    ) -> Denied | None:
        """Lease a device whose use began without a request. Return the refusal, if any.

        The lease admits further writers only if that use is seen after the grant.
        """
        terms, facts = await self.terms_for_existing_use(device), existing_use_facts(device)
        terms = replace(terms, handover=self.current_terms(device).handover)
        outcome = await self.acquirer.acquire(LeaseNeed(device, None, facts, terms, vouched), budget_s)
        if isinstance(outcome, Denied):
            return outcome
        self.releaser.schedule_check(device.resources)
        self.paths.schedule_recheck([device.dev])
        if device.in_use:
            self.mark_uncounted(device)
        return None

    async def confirm_uses(self, devices: Iterable[DevNum], *, budget_s: float) -> None:
        """Check the uncounted uses of these devices again, and forget those that have ended.

        Raises nothing.
        """
        with contextlib.suppress(TimeoutError, OSError):
            async with asyncio.timeout(budget_s):
                await self.idle_check.scan_for_uses(devices)

    async def adopt_with_facts(self) -> list[AdoptionNote]:
        """At start: take up what this node held before (same boot), drop what an earlier boot held.

        Returns sentences for the audit log, each with its facts. Raises StoreUnavailable, LeaseLost.
        """
        return await adopt_with_facts(self._ledger, self.uses, self.paths)

    def is_covered(self, device: Device) -> bool:
        """Return True if this node holds all that the device lies on, and the store has not denied it.

        A lease of readers covers only a device that a reader has.
        """
        held = [most_specific(self._held, r) for r in device.resources]
        if any(h is not None and self._held[h].lease.mode is Mode.PR for h in held) and device.dev not in self.readers:
            return False
        return all(
            h is not None and self._held[h].guard_state is GuardLeaseState.LIVE for h in held
        ) and self._held.covers_extents(device)

    def held_by_others(self, device: Device) -> tuple[HeldLease, ...]:
        """Return other nodes' leases of what the device lies on, as of the last read of the store."""
        return self._others.overlapping(device)

    def mark_uncounted(self, device: Device) -> None:
        """Keep the leases of a device that has an older use. They become usable if it was seen after their grant."""
        for resource in device.resources:
            held = most_specific(self._held, resource)
            if held is not None:
                self._held[held].uncounted, self._held[held].refused = True, False
            if held == resource and self._held[held].unusable:
                make_usable(self._ledger, resource, self._scans.last_write_use(device.dev))
        self._ledger.publish()
