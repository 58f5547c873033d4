# SPDX-License-Identifier: GPL-2.0-or-later
"""Takes the leases of one device, step by step. The order of the steps protects data.

:meth:`Taking.take` has the steps up to the store's answer, and ``_granted`` has those after a grant. The first step
that returns a refusal ends the way.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from functools import partial

from enforcer.model import lifecycle, request_clock
from enforcer.model._replace import replace
from enforcer.model.errors import EnforcerError
from enforcer.model.lease import COPY, Claim, Denied, Granted, Guarantee, HeldLease, Lease, Standing
from enforcer.model.lifecycle import Action
from enforcer.model.pools import is_pool
from enforcer.model.resource import Device, Mode, ResourceId, UseKind
from enforcer.model.steps import STORE
from enforcer.model.volumes import CHANGE
from enforcer.workflow._evidence.proofs import Checked, InUse, NoBlocks
from enforcer.workflow._evidence.scans import Scans
from enforcer.workflow.disks.freshness import Freshness
from enforcer.workflow.disks.grips import most_specific
from enforcer.workflow.disks.partitions import Misplaced
from enforcer.workflow.disks.path_checks import PathChecks
from enforcer.workflow.disks.readers import Readers
from enforcer.workflow.disks.veto_checks import Vetoes
from enforcer.workflow.leasing._binding import Binding
from enforcer.workflow.leasing._for_tables import ForTables
from enforcer.workflow.leasing._grant_checks import GrantChecks
from enforcer.workflow.leasing._usable import make_usable
from enforcer.workflow.leasing.foresight import foreseen
from enforcer.workflow.leasing.holdings import Unbroken, forgetful, grows
from enforcer.workflow.leasing.lease_client import LeaseClient
from enforcer.workflow.leasing.lease_need import Need
from enforcer.workflow.leasing.ledger import Ledger, Unpromised
from enforcer.workflow.leasing.releases import Releases
from enforcer.workflow.leasing.sharing import STALE_READER, UMOUNT_FIRST, Sharing, Want, covers
from enforcer.workflow.leasing.waivers import Waivers
from enforcer.workflow.reservations import pool_evictions

PERMIT_NS = 10_000_000_000  # how long a permitted caller may take to reach its device before the permit is forgotten
MOST_POOLS = 8  # among the facts of one lease, of which a store keeps 16
_RETAKE_S = 5.0  # of a caller's time, to give a lease back and take it again
_CHANGED = Denied(Standing.UNKNOWN, "its lease or its reservation has changed meanwhile", remedy="try again")
_STOPPED = Denied(
    Standing.UNKNOWN,
    "its lease was taken over, so its uses here are stopped",
    remedy="umount them, or end them; see enforcer status",
)


class Taking:
    """Asks the store, makes the disks ready for their first use, and keeps the permits."""

    def __init__(
        self,
        client: LeaseClient,
        ledger: Ledger,
        releases: Releases,
        *,
        sharing: Sharing,
        readers: Readers,
        waivers: Waivers,
        paths: PathChecks,
        vetoes: Vetoes,
        freshness: Freshness,
        binding: Binding | None = None,
        checks: GrantChecks | None = None,
        scans: Scans | None = None,
        fences_itself: Callable[[], bool] = lambda: False,
    ) -> None:
        self._fences_itself = fences_itself
        self._scans = scans
        self._checks = checks
        self._binding = binding
        self._client = client
        self._store = client.store
        self._ledger = ledger
        self._held = ledger.held
        self._others = ledger.others
        self._turns = ledger.turns
        self._now_ns = ledger.turns.now_ns
        self._releases = releases
        self._sharing = sharing
        self._readers = readers
        self._waivers = waivers
        self._paths = paths
        self._vetoes = vetoes
        self._freshness = freshness

    async def take(self, need: Need, budget_s: float) -> Granted | Denied:
        """Take all that ``need`` touches, or nothing, within ``budget_s`` seconds."""
        asked_ns, is_new = self._now_ns(), not any(resource in self._held for resource in need.resources)
        outcome = await self._take(need, budget_s)
        if not is_new or need.request is None or need.in_use or not self._should_promise_anew(outcome):
            return outcome
        if budget_s < 3 * (self._now_ns() - asked_ns) / 1e9 + _RETAKE_S:
            return outcome  # a use without a promise is better than a refusal
        self.permit_over(need.request)
        for resource in sorted(need.resources, key=lambda each: is_pool(each.lun)):
            with contextlib.suppress(EnforcerError, OSError):  # the second try finds out what is left of the lease
                await self._releases.try_release(resource)
        return await self._take(need, budget_s - (self._now_ns() - asked_ns) / 1e9)

    def _should_promise_anew(self, outcome: Granted | Denied) -> bool:
        """Tell whether the join has found that a LUN cannot be reserved. Only a new lease can promise a cut instead."""
        leases = outcome.leases if isinstance(outcome, Granted) else ()
        reserved = (self._held.get(lease.resource) for lease in leases if lease.guarantee is Guarantee.RESERVATION)
        return any(held and held.lease.guarantee is Guarantee.NONE for held in reserved) and self._fences_itself()

    async def _take(self, need: Need, budget_s: float) -> Granted | Denied:
        wanted = need.resources
        asked_ns = self._now_ns()
        if any(map(self._ledger.is_stopped, wanted)):
            return await self._stopped(need)
        if not need.in_use and (denied := self._sharing.of_readers(need.device, need.want, itself=True)):
            return denied
        await self.release_left_over(need.device, need.want)
        if ours := self._ours(wanted, need):
            return ours
        disks = frozenset(need.device.resources)
        async with self._turns.of(disks), contextlib.AsyncExitStack() as pool_turn:
            if self._checks is not None:
                need = replace(need, new=tuple(self._checks.new_in(need, self._held)))
            settled = (
                self._ours(wanted, need)
                or self._in_the_way(need)
                or self._cannot_convert(need.want)
                or await self._check_cluster(need, budget_s - (self._now_ns() - asked_ns) / 1e9)
                or await self._check_paths(need, budget_s - (self._now_ns() - asked_ns) / 1e9)
                or await self._look_at_reservations(disks, need)
            )
            if settled:
                return settled
            # All members of a pool need its turn, so it is had for the store alone, and always after that of disks.
            await pool_turn.enter_async_context(self._turns.of(wanted - disks))
            with self._binding or contextlib.nullcontext():
                outcome = await self._ask_and_evict(disks, need, asked_ns, budget_s)
                if isinstance(outcome, Denied):
                    self._learn(outcome)
                    if outcome.blocking and self._checks and self._checks.hear_refusal:
                        await self._checks.hear_refusal(need.device, outcome.blocking)
                else:
                    outcome = await self._granted(outcome, need, budget_s, pool_turn)
            if need.want.read_under and isinstance(outcome, Denied) and not outcome.blocking:
                why = f"{outcome.reason}; its lease may stay exclusive until you umount it here"
                return replace(outcome, reason=why)
            return outcome

    async def _granted(
        self, outcome: Granted, need: Need, budget_s: float, pool_turn: contextlib.AsyncExitStack
    ) -> Granted | Denied:
        """Make the disks ready for their first use after the store's grant, or say why the use cannot begin."""
        disks = [lease for lease in outcome.leases if not is_pool(lease.resource.lun)]
        granted = {lease.resource for lease in disks}
        pools = {lease.resource for lease in outcome.leases} - granted
        new = {resource for resource in granted if resource not in self._held}
        if denied := self._enter(outcome, need):  # first of all: whatever happens next, we know what is ours
            return self._publish() or denied
        self._permit(outcome.leases, need)
        for pool in pools:  # the permit keeps its lease
            make_usable(self._ledger, pool, NoBlocks())
        await pool_turn.aclose()
        denied = (
            await self._client.session.until_live(budget_s)
            or await self._check_cluster(need, budget_s, granted=True)
            or await self._reserve(disks, need)
            or await self._check_map(need)
            or (None if need.in_use else await self.drop_after_handover(granted))
            or await self._freshen(disks, need)
            or await self._client.session.until_live(budget_s)  # the disks may have taken long
            or self._lost_pool(pools)
        )
        # what was granted is ours, refused or not: its uses are counted for it, and it is promised
        if denied := self._publish() or denied:
            if need.request is not None:
                self._held.refused(new)
                self.permit_over(need.request)
            self._releases.look_soon(granted | pools)
            return denied
        self._permit(outcome.leases, need)
        self._vetoes.cleans.used(outcome.leases, need.facts.get("kind", ""))
        return outcome

    def _publish(self) -> Denied | None:
        """Publish a grant. Without its promise, it does not reach the guard's table."""
        try:
            self._ledger.publish()
        except Unpromised as error:
            return Denied(Standing.UNKNOWN, f"the promise of its lease cannot be written: {error}", remedy="try again")
        return None

    # -- the steps up to the store's answer ----------------------------------------------------------------------------

    async def release_left_over(self, device: Device, want: Want) -> None:
        """Give back the device's leases in another mode, or from before an eviction, if unused. Raises nothing."""
        evicted = self._held.on(*filter(self._ledger.reservations.deposed, {r.lun for r in device.resources}))
        for resource in self._sharing.left_over(device.resources, want).union(evicted):
            with contextlib.suppress(EnforcerError, OSError), request_clock.own_limits():  # the request goes on
                await request_clock.during(
                    ("the release of an old lease of {}", device.dev), self._releases.try_release(resource)
                )

    async def _stopped(self, need: Need) -> Denied:
        """Name the new holders of a stopped use. Only the round's report of a conflict tells them of its writes."""
        theirs = list[HeldLease]()
        with contextlib.suppress(EnforcerError):
            for resource in need.device.resources if need.in_use else ():
                there = (held for held in await self._store.leases(resource.lun) if not self._client.is_mine(held))
                theirs += (held for held in there if held.lease.resource.meets(resource))
        return replace(_STOPPED, standing=Standing.ELSEWHERE, blocking=tuple(theirs)) if theirs else _STOPPED

    def _ours(self, wanted: frozenset[ResourceId], need: Need) -> Granted | Denied | None:
        """What is live here already needs neither the store nor the LUN's turn: whoever gives it back looks for the
        permit in the same step of the loop in which the table says CLOSING."""
        held = [self._held[h] for h in (most_specific(self._held, r) for r in wanted) if h is not None]
        if not held or len(held) < len(wanted) or not all(covers(h.lease.mode, need.want.mode) for h in held):
            return None
        if not self._held.reach(need.device) or any(h.lease.handover != need.want.handover for h in held):
            return None
        if any(h.after_handover for h in held):
            return None
        if not self._held.has_pools(need.device, need.pools):
            return None  # only a common grant gives the pool the weakest guarantee of its members
        late = self._waivers.needed()
        asked = lifecycle.Asked(not late, waived=late and self._waivers.cover((need.device.dev, *need.others)))
        if any(Action.PERMIT not in lifecycle.step(h.life, asked)[1] for h in held):
            return None
        leases = tuple(h.lease for h in held)
        if any(lease.resource in self._held.changed for lease in leases) and (denied := self._publish()):
            return denied  # the guard would refuse, and the permit would keep a lease that holds up all others
        self._permit(leases, need)
        self._vetoes.cleans.used(leases, need.facts.get("kind", ""))
        return Granted(max(lease.token for lease in leases), leases, False)

    def _in_the_way(self, need: Need) -> Denied | None:
        """Say which use on this node keeps another from its lease. One that has begun needs it whatever readers do."""
        denied = self._sharing.in_the_way(need.device, need.want)
        return denied or (None if need.in_use else self._sharing.of_readers(need.device, need.want))

    def _cannot_convert(self, want: Want) -> Denied | None:
        """Keep a reader from becoming a writer on an external store. It grants another mode anew, so as fresh."""
        if want.read_under and self._store.name == "external":
            why = "an external store cannot tell whether another node has written since its reader began"
            return Denied(Standing.UNKNOWN, why, remedy=UMOUNT_FIRST)
        return None

    async def _check_cluster(self, need: Need, left_s: float, *, granted: bool = False) -> Denied | None:
        if self._checks is None or not need.new:
            return None
        return await self._checks.against(need.device, need.new, need.want.mode, left_s, granted=granted)

    async def _check_paths(self, need: Need, left_s: float) -> Denied | None:
        """Check that the paths still lead to the LUN. A use that has begun needs its lease anyway."""
        if need.in_use or need.ties:
            return None
        request_clock.step(("the paths of {}", need.device.dev))
        return await self._paths.against(need.device, left_s)

    async def _look_at_reservations(self, disks: frozenset[ResourceId], need: Need) -> Denied | None:
        """Find out whether a writer's disks can be reserved, before its lease promises that."""
        if need.want.mode is Mode.PR:
            return None
        request_clock.step(("the reservation of {}", need.device.dev))
        return await self._ledger.reservations.look(disks, in_use=need.in_use)

    async def _ask_and_evict(
        self, wanted: frozenset[ResourceId], need: Need, asked_ns: int, budget_s: float
    ) -> Granted | Denied:
        """Ask the store. If the storage can be made to refuse all who are in the way, ask again after that.

        ``wanted``: the disks, without the pools.
        """

        def left_s() -> float:
            return budget_s - (self._now_ns() - asked_ns) / 1e9

        reservations, writes = self._ledger.reservations, need.want.mode is not Mode.PR
        outcome = await self._ask_store(wanted, need, asked_ns=asked_ns, left_s=left_s())
        if isinstance(outcome, Granted) or need.in_use or need.ties or not (writes and need.takes_over):
            return outcome
        request_clock.step(("the checks of {} before an eviction", need.device.dev))
        if denied := await foreseen(self._vetoes, outcome, wanted, need.want):
            return denied
        request_clock.step(("the eviction of the holder of {}", need.device.dev))
        if denied := await pool_evictions.evict(reservations, self._store, outcome, wanted, left_s()):
            return denied
        self._learn(outcome)  # the marks of these holders are excused when their leases have gone
        return await self._ask_store(wanted, need, asked_ns=asked_ns, left_s=left_s())

    async def _ask_store(
        self, wanted: frozenset[ResourceId], need: Need, *, asked_ns: int, left_s: float
    ) -> Granted | Denied:
        if not need.vouched and (denied := self._client.may_not_ask({r.lun for r in wanted})):
            return denied
        named = list(dict.fromkeys((*need.pools, *self._held.pools_of(wanted))))[:MOST_POOLS]
        pools = {str(pool.resource): pool.name for pool in named}
        others = {name: fact for name, fact in need.facts.items() if not is_pool(name) and name != COPY}
        copy = {COPY: "yes"} if self._vetoes.are_copies(wanted) else {}
        facts = {**pools, **self._client.facts, **copy, **others}
        if isinstance(need.want, ForTables):
            facts["kind"] = str(UseKind.DM_LOAD)
        claims = self._held.claims(need.device, need.want.mode, need.want.handover)
        claims |= {Claim(pool.resource) for pool in need.pools}
        if need.in_use or not need.takes_over:
            claims = frozenset(replace(claim, in_use=need.in_use, takes_over=need.takes_over) for claim in claims)
        request_clock.step(STORE)
        return await self._turns.ask(self._store, claims, facts, asked_ns=asked_ns, left_s=left_s)

    def _learn(self, denied: Denied) -> None:
        if denied.standing is Standing.ELSEWHERE:
            self._others.learn(denied.blocking)
            self._ledger.publish()
        elif self._binding is not None:
            self._binding.doubt()

    # -- the steps after a grant ---------------------------------------------------------------------------------------

    def _enter(self, outcome: Granted, need: Need) -> Denied | None:
        """Enter the leases as ours. Refuse the use if something has got in its way while the store was asked."""
        want = need.want
        actions = set[Action]()
        late = self._in_the_way(need)
        if want.read_under and outcome.fresh:  # the store had lost the reader's lease, and this node had not heard
            self._readers.outdate(need.device.dev)
            late = Denied(Standing.UNKNOWN, STALE_READER, remedy=UMOUNT_FIRST)
        self._vetoes.cleans.granted(outcome)
        for lease in outcome.leases:
            before = self._held.get(lease.resource)
            alone = not late and self._sharing.converts(lease.resource, want)  # others wrote, and the caller waits
            # whoever comes must ask until the map has passed the check, also if the lease was live before
            anew = alone or (want.check is not None and before is not None and grows(before.lease, lease))
            idle = before is None or anew or self._releases.idle(lease.resource, before)
            reserves = lease.guarantee is Guarantee.RESERVATION
            event = lifecycle.Granted(lease.token, outcome.fresh or anew or before is None, idle, reserves)
            mapped = before is not None and not before.grip.raw
            actions.update(self._held.happened(lease.resource, event, lease))
            if isinstance(want, ForTables) and lease.resource in self._held:
                self._held.note_maps(lease.resource, mapped=mapped)
        return forgetful(outcome) if Action.REFUSE in actions else late

    async def _reserve(self, disks: list[Lease], need: Need) -> Denied | None:
        """Have the storage refuse other nodes, where the leases promise that."""
        request_clock.step(("the reservation of {}", need.device.dev))
        return await self._ledger.reservations.take(disks, lowered=self._lower)

    def _lower(self, lun: str) -> None:
        """Follow the store, in which a join has withdrawn the promise of a reservation."""
        for lease in (self._held[resource].lease for resource in self._held.on(lun)):
            if lease.guarantee is Guarantee.RESERVATION:
                self._held.happened(
                    lease.resource, lifecycle.Stored(lease.token), replace(lease, guarantee=Guarantee.NONE)
                )

    async def _check_map(self, need: Need) -> Denied | None:
        """Run the caller's own check, which counts only under the lease."""
        if need.want.check is None:
            return None
        request_clock.step(("the map of {}", need.device.dev))
        return await need.want.check()

    async def drop_after_handover(self, resources: Iterable[ResourceId]) -> Denied | None:
        """Drop the cached blocks of those whose hand-over has ended, because the other node could write under it."""
        due = {r: self._held[r] for r in resources if r in self._held and self._held[r].after_handover}
        if due and (trouble := await self._freshness.after_handover(due)):
            return Denied(Standing.UNKNOWN, trouble, remedy="try again")
        for held in due.values():
            held.after_handover = False
        return None

    async def _freshen(self, disks: list[Lease], need: Need) -> Denied | None:
        """Drop cached blocks, and then look at the marks. The last writer may have been another node.

        A use that has begun passes no check, so it must be seen again instead.
        """
        tokens = {lease.resource: lease.token for lease in disks}
        granted = set(tokens)
        want = need.want
        in_use = need.in_use or want.handover is not None
        self._vetoes.granted([r for r in granted if self._others.meet(r)], self._others.on)
        for resource in (r for r in granted if r.path[-1:] == (CHANGE,)):
            make_usable(self._ledger, resource, NoBlocks())
        stale = {r for r in granted if self._held[r].stale}
        luns = {r.lun for r in stale}
        # what is in use here already has marks of our own, and a refusal would prevent nothing
        look = self._vetoes.look(stale if not in_use and not want.raw else ())
        marks = list[object]()
        request_clock.step(("the marks of {}", need.device.dev))
        for number, lun in enumerate(luns, 1):  # the marks are looked at when nothing is cached any more
            more = look.questions if number == len(luns) else ()
            trouble, marks = await self._freshness.renew(lun, granted, Unbroken(self._held), more)
            if trouble:
                then = f"run {trouble.update}" if isinstance(trouble, Misplaced) else "try again"
                return Denied(Standing.UNKNOWN, str(trouble), remedy=f"end what has the device open, then {then}")
        shared, joined = want.mode is Mode.CW, all(map(self._ledger.reservations.writes, luns))
        looks = stale and not in_use and not want.raw
        against = partial(self._vetoes.against, shared=shared, joined=joined, asker=want.asker, beside_own=True)
        denied = await against(stale, look, marks) if looks else None
        denied = await self._vetoes.cleans.confirm([self._held[r].lease for r in stale if r in self._held]) or denied
        if denied:
            return denied
        if need.in_use:
            seen = await self._scans.writer_now(need.device.dev) if stale and self._scans else InUse(None)
            for resource in stale:
                make_usable(self._ledger, resource, replace(seen, has_turn=True))
            return None
        usable = [make_usable(self._ledger, resource, Checked(tokens[resource])) for resource in stale]
        return None if all(usable) else _CHANGED

    def _lost_pool(self, pools: set[ResourceId]) -> Denied | None:
        if all(pool in Unbroken(self._held) for pool in pools):
            return None
        return Denied(Standing.UNKNOWN, "the lease of its pool has gone meanwhile", remedy="try again")

    # -- permits -------------------------------------------------------------------------------------------------------

    def _permit(self, leases: tuple[Lease, ...], need: Need) -> None:
        """Keep the leases until the use has begun. One that has begun already is found by its count."""
        for lease in leases:
            held = self._held[lease.resource]
            held.refused, held.kept = False, None
            if need.facts.get("kind") == UseKind.DM_LOAD and self._held.note_maps(lease.resource, mapped=True):
                self._ledger.publish()
            if need.request is not None:
                held.permits[need.request] = self._now_ns() + PERMIT_NS + int(request_clock.left_s() * 1e9)
                request_clock.at_end(partial(self._count_from_now, held.permits, need.request))

    def permit_over(self, request: int) -> None:
        """The permitted use has begun (and is counted now) or has failed."""
        self._readers.permit_over(request)
        self._releases.look_soon([r for r, held in self._held.items() if held.permits.pop(request, None) is not None])

    def _count_from_now(self, permits: dict[int, int], request: int) -> None:
        """A permit lasts while its request is judged, and for ``PERMIT_NS`` after that."""
        if request in permits:
            permits[request] = self._now_ns() + PERMIT_NS
