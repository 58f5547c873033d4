# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases of this node: taken before the first use, kept as long as anything uses them, given back after the last.

What follows from what happened is decided in ``model/lifecycle.py``, a pure function that tools/model explores.
``taking.py`` takes the leases, and ``releases.py`` gives them back. ``lease_parts.py`` builds the parts.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import replace

from enforcer.daemon.checks.marks import Vetoes
from enforcer.daemon.checks.partitions import PartitionTables
from enforcer.daemon.checks.paths import PathChecks
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.guard.grips import Hold, most_specific
from enforcer.daemon.leases.grant.adoption import Adoption, take_up
from enforcer.daemon.leases.grant.disk_checks import DiskChecks
from enforcer.daemon.leases.grant.lease_need import Need
from enforcer.daemon.leases.grant.sharing import EXCLUSIVE, Want, want_in_use
from enforcer.daemon.leases.grant.taking import MOST_POOLS, Taking
from enforcer.daemon.leases.grant.usable import make_usable
from enforcer.daemon.leases.holdings import Held
from enforcer.daemon.leases.ledger import Ledger
from enforcer.daemon.leases.release.idle_luns import IdleLuns
from enforcer.daemon.leases.release.kept_leases import KeptLeases
from enforcer.daemon.leases.release.releases import Releases
from enforcer.daemon.leases.store_comparison import StoreComparison
from enforcer.daemon.leases.waivers import Waivers
from enforcer.daemon.usage.counts import Uses
from enforcer.daemon.usage.idle_check import Vacancy
from enforcer.daemon.usage.readers import Readers
from enforcer.daemon.usage.scans import Scans
from enforcer.model import lifecycle
from enforcer.model.disks.pools import Pool
from enforcer.model.disks.resource import Device, DevNum, Mode, ResourceId
from enforcer.model.lease import Claim, Denied, Granted, HeldLease, Lease, Standing
from enforcer.stores.interface import LeaseStore
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
RESTATE_S = 15.0  # the caller of a hand-over waits on another node, so its clock is not known here
_NOBODY = 0  # no request has this number


class Leases:
    """What this node holds. All methods run on the daemon's loop; those of one LUN wait for each other."""

    def __init__(
        self,
        store: LeaseStore,
        devices: Devices,
        ledger: Ledger,
        *,
        uses: Uses,
        taking: Taking,
        releases: Releases,
        comparison: StoreComparison,
        readers: Readers,
        kept: KeptLeases,
        waivers: Waivers,
        paths: PathChecks,
        partitions: PartitionTables,
        vetoes: Vetoes,
        idle: IdleLuns,
        vacancy: Vacancy,
        scans: Scans,
        disk_checks: DiskChecks,
        is_stopped: Callable[[ResourceId], bool],
    ) -> None:
        """``is_stopped(resource)``: it has uses that were stopped, because their lease was taken over."""
        self._store, self._devices, self._ledger = store, devices, ledger
        self._held, self._others, self._turns = ledger.held, ledger.others, ledger.turns
        self._scans, self._disk_checks = scans, disk_checks
        self.uses = uses
        self.taking = taking
        self.releases = releases
        self.comparison = comparison
        self.readers = readers
        self.kept = kept
        self.waivers = waivers
        self.paths = paths
        self.partitions = partitions
        self.vetoes = vetoes
        self.idle = idle
        self.vacancy = vacancy
        self.is_stopped = is_stopped
        self.want_in_use: Callable[[Device], Awaitable[Want]] = want_in_use  # the mode for a use without a lease

    @property
    def last_grants(self) -> Mapping[str, tuple[str, int]]:
        """The node and the token of each LUN's last grant, as the last round has read them."""
        return self._ledger.last_grants

    @property
    def restated(self) -> int:
        """Goes up when a lease gets other extents or another hand-over."""
        return self._held.restated

    def on_restated(self, hear: Callable[[], None]) -> None:
        """Call ``hear`` whenever :attr:`restated` goes up."""
        self._held.on_restated = hear

    def held(self) -> list[tuple[Lease, Hold]]:
        """Everything held now."""
        return [(held.lease, held.hold) for held in self._held.values()]

    def of(self, resource: ResourceId) -> Held | None:
        """The lease of exactly this resource."""
        return self._held.get(resource)

    def as_held(self, device: Device) -> Want:
        """The mode and the hand-over under which the device is leased now, unless that is only for readers."""
        lease = next((self._held[r].lease for r in device.resources if r in self._held), None)
        return EXCLUSIVE if lease is None or lease.mode is Mode.PR else Want(lease.mode, handover=lease.handover)

    async def restate(self, resources: Collection[ResourceId], terms: Callable[[Held], Claim | None]) -> Denied | None:
        """Give live leases other extents or another hand-over, in one transaction. The refusal, if any.

        ``terms`` is asked when it is the LUN's turn. If it says None for a lease, nothing is changed.
        """
        asked_ns = boot_ns()
        async with self._turns.of(resources, "a change of a lease in the lease store"):
            live = [self._held[r] for r in resources if r in self._held and self._held[r].life.live]
            claims = frozenset(filter(None, map(terms, live)))
            if len(claims) < len(resources):
                return Denied(Standing.UNKNOWN, "its lease or its use has just changed", remedy="try again")
            for claim in claims:
                self._held.tighten(claim)
            self._ledger.publish(resources)
            facts = live[0].lease.facts
            outcome = await self._turns.ask(self._store, claims, facts, asked_ns=asked_ns, left_s=RESTATE_S)
            if isinstance(outcome, Denied):
                return outcome
            for lease in outcome.leases:
                self._held.happened(lease.resource, lifecycle.Granted(lease.token, fresh=False, idle=False), lease)
            self._ledger.publish(resources)
            if denied := await self._disk_checks.drop_after_handover(resources):
                log.info("after a hand-over: %s; the next request tries again", denied.reason)
            return None

    def doubt(self) -> str:
        """Say why this node cannot name all that it uses; "" if it can."""
        lost = self.vacancy.lost()
        return lost.why if lost else "a scan of all processes has not ended" if self._devices.uses.unseen else ""

    def holds_part(self, disk: Device, number: int) -> bool:
        """True if the lease of this partition is here. It would cover a new partition of that number at once."""
        return any(ResourceId(r.lun, (*r.path, f"p{number}")) in self._held for r in disk.resources)

    def inherited(self, resource: ResourceId) -> bool:
        """Tell whether this lease is live, and may be for a device whose LUN nobody can tell."""
        held = self._held.get(resource)
        return held is not None and held.readopted and held.life.live

    def keep_for_lost(self, leases: Iterable[Lease]) -> None:
        """Keep these leases while a device of an unknown LUN is in use: it may get its paths back under them."""
        for held in filter(None, (self._held.get(lease.resource) for lease in leases)):
            held.readopted |= self.vacancy.lost_in_use()

    def has_pools(self, device: Device, pools: Collection[Pool]) -> bool:
        """Tell whether the leases of these pools are live here, and were granted together with the device's."""
        return self._held.has_pools(device, pools)

    def names_most_pools(self, device: Device) -> bool:
        """Tell whether the device's leases have no room to name another pool."""
        return len(set(self._held.pools_of(device.resources))) >= MOST_POOLS

    def of_pools(self) -> list[Lease]:
        """List the leases of pools."""
        return [self._held[resource].lease for resource in self._held.pools]

    def members_of(self, pool: Pool) -> tuple[ResourceId, ...]:
        """List the leases that name a pool."""
        return self._held.members_of(pool.resource)

    def members_of_lease(self, pool: ResourceId) -> tuple[ResourceId, ...]:
        """Do the same for the resource of a pool."""
        return self._held.members_of(pool)

    def use_ended(self, dev: DevNum) -> None:
        """Something may have let go of a device: look soon whether its lease can go."""
        known = self._devices.known.get(dev)
        self.releases.look_soon(known.device.resources if known is not None else None)
        self._devices.classifier.forget_closed()
        self.readers.forget_unused()

    async def acquire(
        self,
        device: Device,
        request: int,
        facts: Mapping[str, str],
        *,
        budget_s: float,
        want: Want = EXCLUSIVE,
        vouched: bool = False,
        others: tuple[DevNum, ...] = (),
        pools: frozenset[Pool] = frozenset(),
        takes_over: bool = True,
    ) -> Granted | Denied:
        """Take all that a use of ``device`` touches, or nothing, within ``budget_s`` seconds.

        A grant also is a permit for the request with this number: the lease stays until the use has begun and ended,
        or until the permit is forgotten. Never raises for the store's sake. Requests for one LUN queue up. If the store
        is silent, a request that has waited for as long as its budget is denied for the reason of the one before.

        ``vouched``: the cluster manager has seen to it that no other node uses the device. ``others``: further devices
        that the same use opens. ``pools``: whose leases an exclusive use needs in the same grant. ``takes_over``:
        a holder that is gone may be evicted, or taken over after its cut.
        """
        pools = pools if want.mode is Mode.EX else frozenset()
        need = Need(device, request, facts, want, vouched, others, pools, takes_over=takes_over)
        with self.releases.queue.behind_caller():
            return await self.taking.take(need, budget_s)

    async def tie(self, device: Device, pools: frozenset[Pool], *, budget_s: float) -> Granted | Denied:
        """Lease pools that run here already, together with a member that has its lease. It evicts nobody.

        It is no :meth:`take_in_use`, because the member must keep its reservation.
        """
        held = (self._held[h] for r in device.resources if (h := most_specific(self._held, r)) is not None)
        facts = next((each.lease.facts for each in held), {})
        try:
            need = Need(device, _NOBODY, facts, self.as_held(device), vouched=True, pools=pools, ties=True)
            return await self.taking.take(need, budget_s)
        finally:
            self.taking.permit_over(_NOBODY)

    async def take_in_use(self, device: Device, *, budget_s: float, vouched: bool = False) -> Denied | None:
        """Lease a device that was in use before anybody asked. The refusal, if any.

        The lease admits further writers only if that use is seen after the grant.
        """
        want, facts = await self.want_in_use(device), {"use": device.in_use or "open"}
        want = replace(want, handover=self.as_held(device).handover)
        outcome = await self.taking.take(Need(device, None, facts, want, vouched), budget_s)
        if isinstance(outcome, Denied):
            return outcome
        self.releases.look_soon(device.resources)
        self.paths.ask_again([device.dev])
        if device.in_use:
            self.mark_uncounted(device)
        return None

    async def confirm_uses(self, devices: Iterable[DevNum], *, budget_s: float) -> None:
        """Look again at the uncounted uses of these devices, and forget those that are over. Raises nothing."""
        with contextlib.suppress(TimeoutError, OSError):
            async with asyncio.timeout(budget_s):
                await self.vacancy.used_uncounted(devices)

    async def take_up(self) -> list[Adoption]:
        """At start: take up what this node held before (same boot), drop what an earlier boot held.

        Returns sentences for the audit log, each with its facts. Raises StoreUnavailable, LeaseLost.
        """
        return await take_up(self._ledger, self.uses, self.paths)

    def covered(self, device: Device) -> bool:
        """True if everything that the device lies on is held here, and the store has not said otherwise.

        A lease of readers covers only a device that a reader has.
        """
        held = [most_specific(self._held, r) for r in device.resources]
        if any(h is not None and self._held[h].lease.mode is Mode.PR for h in held) and device.dev not in self.readers:
            return False
        return all(h is not None and self._held[h].hold is Hold.LIVE for h in held) and self._held.reach(device)

    def held_by_others(self, device: Device) -> tuple[HeldLease, ...]:
        """What other nodes hold of what the device lies on, as the store was last read."""
        return self._others.meeting(device)

    def mark_uncounted(self, device: Device) -> None:
        """Keep the leases of a device that has an older use. They become usable if it was seen after their grant."""
        for resource in device.resources:
            held = most_specific(self._held, resource)
            if held is not None:
                self._held[held].uncounted, self._held[held].refused = True, False
            if held == resource and self._held[held].stale:
                make_usable(self._ledger, resource, self._scans.writer(device.dev))
        self._ledger.publish()
