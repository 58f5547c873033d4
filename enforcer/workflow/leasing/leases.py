# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases of this node: taken before the first use, kept as long as anything uses them, given back after the last.

What follows from what happened is decided in ``model/lifecycle.py``, a pure function that tools/model explores. Here it
is done: the store asked, devices looked at, the table written. ``releases.py`` does the giving back.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import replace
from functools import partial

from enforcer.cluster.store import Telling
from enforcer.model import lifecycle, request_clock
from enforcer.model.clock import boot_ns
from enforcer.model.errors import EnforcerError
from enforcer.model.lease import Claim, Denied, Granted, Guarantee, HeldLease, Lease, Standing
from enforcer.model.lifecycle import Action, step
from enforcer.model.pools import Pool, is_pool
from enforcer.model.resource import Device, DevNum, Mode, ResourceId, UseKind
from enforcer.model.volumes import CHANGE
from enforcer.storage.disk_access import DiskAccess
from enforcer.workflow.disks.devices import Devices
from enforcer.workflow.disks.freshness import Freshness
from enforcer.workflow.disks.grips import Hold, most_specific, reaches
from enforcer.workflow.disks.partitions import PartitionTables
from enforcer.workflow.disks.path_checks import PathChecks
from enforcer.workflow.disks.readers import Readers
from enforcer.workflow.disks.unused import Vacancy
from enforcer.workflow.disks.use_counts import Uses
from enforcer.workflow.disks.veto_checks import Vetoes
from enforcer.workflow.leasing.adoption import adopt
from enforcer.workflow.leasing.foresight import foreseen
from enforcer.workflow.leasing.holdings import Held, Unbroken, forgetful, grows
from enforcer.workflow.leasing.idle_luns import IdleLuns
from enforcer.workflow.leasing.kept_leases import KeptLeases
from enforcer.workflow.leasing.lease_client import LeaseClient
from enforcer.workflow.leasing.lease_need import Need
from enforcer.workflow.leasing.ledger import Ledger, Tell
from enforcer.workflow.leasing.lun_locks import Turns
from enforcer.workflow.leasing.releases import Releases
from enforcer.workflow.leasing.sharing import EXCLUSIVE, STALE_READER, UMOUNT_FIRST, Sharing, Want, covers, want_in_use
from enforcer.workflow.leasing.store_comparison import StoreComparison
from enforcer.workflow.leasing.waivers import Waivers
from enforcer.workflow.reservations import pool_evictions
from enforcer.workflow.reservations.lease_reservations import Reservations

log = logging.getLogger(__name__)
PERMIT_NS = 10_000_000_000  # how long a permitted caller may take to reach its device before the permit is forgotten
RESTATE_S = 15.0  # the caller of a hand-over waits on another node, so its clock is not known here
_NOBODY = 0  # no request has this number
_MOST_POOLS = 8  # among the facts of one lease, of which a store keeps 16


def _count_from_now(permits: dict[int, int], request: int) -> None:
    """A permit lasts while its request is judged, and for ``PERMIT_NS`` after that."""
    if request in permits:
        permits[request] = boot_ns() + PERMIT_NS


class Leases:
    """What this node holds. All methods run on the daemon's loop; those of one LUN wait for each other."""

    def __init__(
        self,
        client: LeaseClient,
        devices: Devices,
        uses: Uses,
        disks: DiskAccess,
        reservations: Reservations,
        tell: Tell = lambda *_: None,
        *,
        paths: PathChecks | None = None,
    ) -> None:
        self._client, self._store, self._devices, self._uses = client, client.store, devices, uses
        self._ledger = ledger = Ledger(client.store, devices, reservations, Turns(lambda: boot_ns()), tell)
        self._held, self._others, self._turns = ledger.held, ledger.others, ledger.turns
        self.readers = Readers(devices, uses, disks)
        self._sharing = Sharing(self._held, devices, uses, self.readers)
        self.kept = KeptLeases(self._held)
        self.waivers = Waivers(ledger, client.session, disks)
        self.want_in_use: Callable[[Device], Awaitable[Want]] = want_in_use  # the mode for a use without a lease
        # what is done with the disks themselves
        self.paths = paths or PathChecks(devices, disks)
        self._partitions = PartitionTables(devices, disks)
        self._freshness = Freshness(devices, uses, self._partitions, disks)
        self._vetoes = Vetoes(client.store, devices, uses, client.me.node, disks)
        self._vacancy = Vacancy(devices, uses, disks)
        self.gone = self._vacancy.gone
        self.cleans = self._vetoes.cleans
        self._releases = Releases(ledger, uses, self._partitions, self._vacancy, self.cleans)
        self._comparison = StoreComparison(client, ledger, self._vetoes, self._freshness)
        self.idle = IdleLuns(ledger, self.paths, self._vacancy, self._vetoes, self._freshness)

    @property
    def partitions(self) -> PartitionTables:
        """What this node knows of the partition tables on its guarded disks."""
        return self._partitions

    @property
    def uses(self) -> Uses:
        """What the kernel's counts say of the use of a device."""
        return self._uses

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
        async with self._turns.of(resources):
            live = [self._held[r] for r in resources if r in self._held and self._held[r].life.live]
            claims = frozenset(filter(None, map(terms, live)))
            if len(claims) < len(resources):
                return Denied(Standing.UNKNOWN, "its lease or its use has just changed", remedy="try again")
            for claim in claims:
                self._held.tighten(claim)
            self._ledger.publish()
            facts = live[0].lease.facts
            outcome = await self._turns.ask(self._store, claims, facts, asked_ns=asked_ns, left_s=RESTATE_S)
            if isinstance(outcome, Denied):
                return outcome
            for lease in outcome.leases:
                self._held.happened(lease.resource, lifecycle.Granted(lease.token, fresh=False, idle=False), lease)
            self._ledger.publish()
            return None

    def doubt(self) -> str:
        """Say why this node cannot name all that it uses; "" if it can."""
        lost = self._vacancy.lost()
        return lost.why if lost else "a look at all processes has not ended" if self._devices.unseen else ""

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
            held.readopted |= self._vacancy.lost_in_use()

    def has_pools(self, device: Device, pools: Collection[Pool]) -> bool:
        """Tell whether the leases of these pools are live here, and were granted together with the device's."""
        return all(self._held.is_member(resource, pool) for resource in device.resources for pool in pools)

    def names_most_pools(self, device: Device) -> bool:
        """Tell whether the device's leases have no room to name another pool."""
        return len(set(self._held.pools_of(device.resources))) >= _MOST_POOLS

    def of_pools(self) -> list[Lease]:
        """List the leases of pools."""
        return [self._held[resource].lease for resource in self._held.pools]

    def members_of(self, pool: Pool) -> tuple[ResourceId, ...]:
        """List the leases that name a pool."""
        return self._held.members_of(pool.resource)

    def look_soon(self, resources: Iterable[ResourceId]) -> None:
        """Look soon whether these leases can go."""
        self._releases.look_soon(resources)

    def use_ended(self, dev: DevNum) -> None:
        """Something may have let go of a device: look soon whether its lease can go."""
        known = self._devices.known.get(dev)
        self._releases.look_soon(known.device.resources if known is not None else None)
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
    ) -> Granted | Denied:
        """Take all that a use of ``device`` touches, or nothing, within ``budget_s`` seconds.

        A grant also is a permit for the request with this number: the lease stays until the use has begun and ended,
        or until the permit is forgotten. Never raises for the store's sake. Requests for one LUN queue up. If the store
        is silent, a request that has waited for as long as its budget is denied for the reason of the one before.

        ``vouched``: the cluster manager has seen to it that no other node uses the device. ``others``: further devices
        that the same use opens. ``pools``: whose leases an exclusive use needs in the same grant.
        """
        pools = pools if want.mode is Mode.EX else frozenset()
        with self._releases.queue.behind_caller():
            return await self._take(Need(device, request, facts, want, vouched, others, pools), budget_s)

    async def tie(self, device: Device, pools: frozenset[Pool], *, budget_s: float) -> Granted | Denied:
        """Lease pools that run here already, together with a member that has its lease. It evicts nobody.

        It is no :meth:`take_in_use`, because the member must keep its reservation.
        """
        held = (self._held[h] for r in device.resources if (h := most_specific(self._held, r)) is not None)
        facts = next((each.lease.facts for each in held), {})
        try:
            need = Need(device, _NOBODY, facts, self.as_held(device), vouched=True, pools=pools, ties=True)
            return await self._take(need, budget_s)
        finally:
            self.permit_over(_NOBODY)

    async def take_in_use(self, device: Device, *, budget_s: float, vouched: bool = False) -> Denied | None:
        """Lease a device that was in use before anybody asked. The refusal, if any."""
        want, facts = await self.want_in_use(device), {"use": device.in_use or "open"}
        want = replace(want, handover=self.as_held(device).handover)
        outcome = await self._take(Need(device, None, facts, want, vouched), budget_s)
        if isinstance(outcome, Denied):
            return outcome
        self._releases.look_soon(device.resources)
        self.paths.ask_again([device.dev])
        if device.in_use:
            self.mark_uncounted(device)
        return None

    async def confirm_uses(self, devices: Iterable[DevNum], *, budget_s: float) -> None:
        """Look again at the uncounted uses of these devices, and forget those that are over. Raises nothing."""
        with contextlib.suppress(TimeoutError, OSError):
            async with asyncio.timeout(budget_s):
                await self._vacancy.used_uncounted(devices)

    async def release_left_over(self, device: Device, want: Want) -> None:
        """Give back the device's leases in another mode, or from before an eviction, if unused. Raises nothing."""
        evicted = self._held.on(*filter(self._ledger.reservations.deposed, {r.lun for r in device.resources}))
        for resource in self._sharing.left_over(device.resources, want).union(evicted):
            with contextlib.suppress(EnforcerError, OSError), request_clock.own_limits():  # the request goes on
                await self._releases.try_release(resource)

    async def _take(self, need: Need, budget_s: float) -> Granted | Denied:
        wanted, want, asked_ns = need.resources, need.want, boot_ns()
        if not need.in_use and (denied := self._sharing.of_readers(need.device, want, itself=True)):
            return denied
        await self.release_left_over(need.device, want)
        ours = self._ours(wanted, need)
        if ours is not None:
            return ours
        disks = frozenset(need.device.resources)
        async with self._turns.of(disks), contextlib.AsyncExitStack() as pool_turn:
            settled = self._ours(wanted, need) or self._in_the_way(need)
            if settled is not None:
                return settled
            if want.read_under and self._store.name == "external":  # it grants another mode anew, so as fresh
                why = "an external store cannot tell whether another node has written since its reader began"
                return Denied(Standing.UNKNOWN, why, remedy=UMOUNT_FIRST)
            left_s = budget_s - (boot_ns() - asked_ns) / 1e9
            if not (need.in_use or need.ties) and (denied := await self.paths.against(need.device, left_s)):
                return denied
            if want.mode is not Mode.PR and (denied := await self._ledger.reservations.look(disks, in_use=need.in_use)):
                return denied
            # All members of a pool need its turn, so it is had for the store alone, and always after that of disks.
            await pool_turn.enter_async_context(self._turns.of(wanted - disks))
            outcome = await self._ask_and_evict(disks, need, asked_ns, budget_s)
            if isinstance(outcome, Denied):
                self._learn(outcome)
            else:
                outcome = await self._granted(outcome, need, budget_s, pool_turn)
            if want.read_under and isinstance(outcome, Denied) and not outcome.blocking:
                why = f"{outcome.reason}; its lease may stay exclusive until you umount it here"
                return replace(outcome, reason=why)
            return outcome

    def _in_the_way(self, need: Need) -> Denied | None:
        """Say which use on this node keeps another from its lease. One that has begun needs it whatever readers do."""
        denied = self._sharing.in_the_way(need.device, need.want)
        return denied or (None if need.in_use else self._sharing.of_readers(need.device, need.want))

    async def _ask_and_evict(
        self, wanted: frozenset[ResourceId], need: Need, asked_ns: int, budget_s: float
    ) -> Granted | Denied:
        """Ask the store. If the storage can be made to refuse all who are in the way, ask again after that.

        ``wanted``: the disks, without the pools.
        """

        def left_s() -> float:
            return budget_s - (boot_ns() - asked_ns) / 1e9

        reservations, writes = self._ledger.reservations, need.want.mode is not Mode.PR
        outcome = await self._ask_store(wanted, need, asked_ns=asked_ns, left_s=left_s())
        if isinstance(outcome, Granted) or need.in_use or need.ties or not writes:
            return outcome
        if denied := await foreseen(self._vetoes, outcome, wanted, need.want):
            return denied
        if denied := await pool_evictions.evict(reservations, self._store, outcome, wanted, left_s()):
            return denied
        self._learn(outcome)  # the marks of these holders are excused when their leases have gone
        return await self._ask_store(wanted, need, asked_ns=asked_ns, left_s=left_s())

    async def _ask_store(
        self, wanted: frozenset[ResourceId], need: Need, *, asked_ns: int, left_s: float
    ) -> Granted | Denied:
        if not need.vouched and (denied := self._client.may_not_ask({r.lun for r in wanted})):
            return denied
        named = list(dict.fromkeys((*need.pools, *self._held.pools_of(wanted))))[:_MOST_POOLS]
        pools = {str(pool.resource): pool.name for pool in named}
        others = {name: fact for name, fact in need.facts.items() if not is_pool(name)}
        facts = {**pools, **self._client.facts, **others}
        claims = self._held.claims(need.device, need.want.mode, need.want.handover)
        claims |= {Claim(pool.resource) for pool in need.pools}
        if need.in_use:
            claims = frozenset(replace(claim, in_use=True) for claim in claims)
        return await self._turns.ask(self._store, claims, facts, asked_ns=asked_ns, left_s=left_s)

    async def _granted(
        self, outcome: Granted, need: Need, budget_s: float, pool_turn: contextlib.AsyncExitStack
    ) -> Granted | Denied:
        """The store has said yes. What has to be done with the disks before the first use; why it cannot begin."""
        want, actions, new = need.want, set[Action](), set[ResourceId]()
        late = self._in_the_way(need)
        if want.read_under and outcome.fresh:  # the store had lost the reader's lease, and this node had not heard
            self.readers.outdate(need.device.dev)
            late = Denied(Standing.UNKNOWN, STALE_READER, remedy=UMOUNT_FIRST)
        self.cleans.granted(outcome)
        for lease in outcome.leases:  # first of all: whatever happens next, what is ours is known to be ours
            before = self._held.get(lease.resource)
            new.update((lease.resource,) if before is None else ())
            alone = not late and self._sharing.converts(lease.resource, want)  # others wrote, and the caller waits
            # whoever comes must ask until the map has passed the check, also if the lease was live before
            anew = alone or (want.check is not None and before is not None and grows(before.lease, lease))
            idle = before is None or anew or self._releases.idle(lease.resource, before)
            reserves = lease.guarantee is Guarantee.RESERVATION
            event = lifecycle.Granted(lease.token, outcome.fresh or anew, idle, reserves)
            actions.update(self._held.happened(lease.resource, event, lease))
        denied = forgetful(outcome) if Action.REFUSE in actions else late
        if denied:
            self._ledger.publish()
            return denied
        self._permit(outcome.leases, need)
        disks = [lease for lease in outcome.leases if not is_pool(lease.resource.lun)]
        granted = {lease.resource for lease in disks}
        pools = {lease.resource for lease in outcome.leases} - granted
        for pool in pools:  # it has no blocks, and the permit keeps its lease
            self._held.happened(pool, lifecycle.Freshened())
        await pool_turn.aclose()
        denied = await self._client.session.until_live(budget_s) or await self._ledger.reservations.take(disks)
        denied = denied or (await want.check() if want.check else None)
        denied = denied or await self._freshen(granted, want, in_use=need.in_use or want.handover is not None)
        denied = denied or await self._client.session.until_live(budget_s)  # the disks may have taken long
        if not denied and not all(pool in Unbroken(self._held) for pool in pools):
            denied = Denied(Standing.UNKNOWN, "the lease of its pool has gone meanwhile", remedy="try again")
        # what was granted is ours, refused or not: its uses are counted for it, and it is promised
        self._ledger.publish()
        if denied:
            if need.request is not None:
                self._held.refused(new - pools)
                self.permit_over(need.request)
            self._releases.look_soon(granted | pools)
            return denied
        self._permit(outcome.leases, need)
        self.cleans.used(outcome.leases, need.facts.get("kind", ""))
        return outcome

    def _ours(self, wanted: frozenset[ResourceId], need: Need) -> Granted | None:
        """What is live here already needs neither the store nor the LUN's turn: whoever gives it back looks for the
        permit in the same step of the loop in which the table says CLOSING."""
        held = [self._held[h] for h in (most_specific(self._held, r) for r in wanted) if h is not None]
        if not held or len(held) < len(wanted) or not all(covers(h.lease.mode, need.want.mode) for h in held):
            return None
        if not self._reach(need.device) or any(h.lease.handover != need.want.handover for h in held):
            return None
        if not self.has_pools(need.device, need.pools):
            return None  # only a common grant gives the pool the weakest guarantee of its members
        late = self.waivers.needed()
        asked = lifecycle.Asked(not late, waived=late and self.waivers.cover((need.device.dev, *need.others)))
        if any(Action.PERMIT not in step(h.life, asked)[1] for h in held):
            return None
        leases = tuple(h.lease for h in held)
        self._permit(leases, need)
        self.cleans.used(leases, need.facts.get("kind", ""))
        return Granted(max(lease.token for lease in leases), leases, False)

    def _permit(self, leases: tuple[Lease, ...], need: Need) -> None:
        """Keep the leases until the use has begun. One that has begun already is found by its count."""
        for lease in leases:
            held = self._held[lease.resource]
            held.refused, held.kept = False, None
            if need.facts.get("kind") == UseKind.DM_LOAD and self._held.note_maps(lease.resource, mapped=True):
                self._ledger.publish()
            if need.request is not None:
                held.permits[need.request] = boot_ns() + PERMIT_NS + int(request_clock.left_s() * 1e9)
                request_clock.at_end(partial(_count_from_now, held.permits, need.request))

    def permit_over(self, request: int) -> None:
        """The permitted use has begun (and is counted now) or has failed."""
        self.readers.permit_over(request)
        self._releases.look_soon([r for r, held in self._held.items() if held.permits.pop(request, None) is not None])

    async def adopt(self) -> list[str]:
        """At start: take up what this node held before (same boot), drop what an earlier boot held.

        Returns sentences for the audit log. Raises StoreUnavailable, LeaseLost.
        """
        return await adopt(self._ledger, self._uses, self.paths)

    def covered(self, device: Device) -> bool:
        """True if everything that the device lies on is held here, and the store has not said otherwise.

        A lease of readers covers only a device that a reader has.
        """
        held = [most_specific(self._held, r) for r in device.resources]
        if any(h is not None and self._held[h].lease.mode is Mode.PR for h in held) and device.dev not in self.readers:
            return False
        return all(h is not None and self._held[h].hold is Hold.LIVE for h in held) and self._reach(device)

    def _reach(self, device: Device) -> bool:
        """True if the leases that cover it by name also cover its sectors."""
        held = ((most_specific(self._held, r), r, there) for r, there in device.extents)
        return all(h is None or reaches(h, self._held[h].grip, r, there) for h, r, there in held)

    def held_by_others(self, device: Device) -> tuple[HeldLease, ...]:
        """What other nodes hold of what the device lies on, as the store was last read."""
        return self._others.meeting(device)

    def mark_uncounted(self, device: Device) -> None:
        """The device is in use by something that the kernel's counts do not know."""
        for resource in device.resources:
            held = most_specific(self._held, resource)
            if held is not None:
                self._held[held].uncounted, self._held[held].refused = True, False
            if held == resource:  # in use all the time, so never out of our hands
                self._held.happened(resource, lifecycle.Freshened())
        self._ledger.publish()

    async def refresh(self, now: Telling | None = None) -> tuple[HeldLease, ...]:
        """Learn what others hold, for the guard table and for ``who``. Raises StoreUnavailable.

        ``now``: a look at the store that has just been taken.
        """
        return await self._comparison.refresh(now or self._store)

    async def run(self) -> None:
        """Give back what is no longer used; runs until it is cancelled."""
        await self._releases.run()

    async def leave_unused(self, lun: str) -> None:
        """Give up the keys on a LUN that nothing needs. Raises EnforcerError, OSError."""
        await self._releases.try_release(ResourceId(lun))

    async def release_unused(self) -> None:
        """Give back all that is unused, now. Raises nothing."""
        await self._releases.release_unused()

    async def _freshen(self, granted: set[ResourceId], want: Want, *, in_use: bool) -> Denied | None:
        """The last writer of what was out of our hands may have been another node. Why it cannot be used yet."""
        self._vetoes.granted([r for r in granted if self._others.meet(r)], self._others.on)
        for resource in (r for r in granted if r.path[-1:] == (CHANGE,)):  # it has no blocks
            self._held.happened(resource, lifecycle.Freshened())
        stale = {r for r in granted if self._held[r].stale}
        luns = {r.lun for r in stale}
        # what is in use here already has marks of our own, and a refusal would prevent nothing
        look = self._vetoes.look(stale if not in_use and not want.raw else ())
        marks = list[object]()
        for number, lun in enumerate(luns, 1):  # the marks are looked at when nothing is cached any more
            more = look.questions if number == len(luns) else ()
            trouble, marks = await self._freshness.renew(lun, granted, Unbroken(self._held), more)
            if trouble:
                return Denied(Standing.UNKNOWN, trouble, remedy="end what has the device open, then try again")
        shared, joined = want.mode is Mode.CW, all(map(self._ledger.reservations.writes, luns))
        looks = stale and not in_use and not want.raw
        denied = await self._vetoes.against(stale, look, marks, shared=shared, joined=joined) if looks else None
        for resource in () if denied else stale:
            self._held.happened(resource, lifecycle.Freshened())
        return denied

    def _learn(self, denied: Denied) -> None:
        if denied.standing is Standing.ELSEWHERE:
            self._others.learn(denied.blocking)
            self._ledger.publish()
