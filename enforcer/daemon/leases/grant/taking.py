# SPDX-License-Identifier: GPL-2.0-or-later
"""Takes the leases of one device, step by step. The order of the steps protects data.

``_grant`` has the steps in the LUN's turn, which also serve the first uses of other volumes that wait for that turn
(``joint_grants.py``). ``_use`` has those of each single use. The first step that returns a refusal ends the way.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import TypeVar

from enforcer.daemon.checks.marks import Vetoes
from enforcer.daemon.devices.guard.grips import most_specific
from enforcer.daemon.leases.grant.binding import Binding
from enforcer.daemon.leases.grant.disk_checks import DiskChecks
from enforcer.daemon.leases.grant.for_tables import ForTables
from enforcer.daemon.leases.grant.foresight import foreseen
from enforcer.daemon.leases.grant.grant_checks import GrantChecks
from enforcer.daemon.leases.grant.joint_grants import Waiter, Waiters, in_the_way, part_for
from enforcer.daemon.leases.grant.lease_need import Need
from enforcer.daemon.leases.grant.sharing import STALE_READER, UMOUNT_FIRST, Sharing, Want, covers
from enforcer.daemon.leases.grant.usable import make_usable
from enforcer.daemon.leases.holdings import Unbroken, forgetful, grows
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.ledger import Ledger, Unpromised
from enforcer.daemon.leases.lun_locks import LAST_TRY_S
from enforcer.daemon.leases.release.releases import Releases
from enforcer.daemon.leases.waivers import Waivers
from enforcer.daemon.reservations import pool_evictions
from enforcer.daemon.usage.proofs import NoBlocks
from enforcer.daemon.usage.readers import Readers
from enforcer.model import lifecycle, request_clock
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Device, Mode, ResourceId, Resources, UseKind
from enforcer.model.lease import COPY, Claim, Denied, Granted, Guarantee, HeldLease, Lease, Liveness, Standing
from enforcer.model.lifecycle import Action
from enforcer.model.steps import STORE
from enforcer.stores.claims import refusal
from enforcer.util.errors import EnforcerError
from enforcer.util.replace import replace

_Outcome = TypeVar("_Outcome", Denied, Denied | None, Granted | Denied)
PERMIT_NS = 10_000_000_000  # how long a permitted caller may take to reach its device before the permit is forgotten
MOST_POOLS = 8  # among the facts of one lease, of which a store keeps 16
_RETAKE_S = 5.0  # of a caller's time, to give a lease back and take it again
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
        vetoes: Vetoes,
        disks: DiskChecks,
        binding: Binding,
        checks: GrantChecks,
        fences_itself: Callable[[], bool],
    ) -> None:
        self._fences_itself = fences_itself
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
        self._vetoes = vetoes
        self._disks = disks
        self._waiters = Waiters(ledger.held)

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
        me, disks, end_ns = Waiter(need), need.device.resources, asked_ns + int(budget_s * 1e9)
        async with self._turns.of_volumes(disks), contextlib.AsyncExitStack() as turn:
            with self._waiters.waiting(me):
                await turn.enter_async_context(self._turns.of_luns(disks))
            if ours := self._ours(wanted, need):
                return ours
            if not self._stands(me.grant) and (denied := await self._grant(me, asked_ns, end_ns)):
                return denied
            if me.below is not None:
                await turn.aclose()  # the rest concerns only its volume, and may be slow
            return self._for_reader(need, await self._use(me, end_ns))

    def _stands(self, grant: Granted | None) -> bool:
        """Tell whether a grant that another use has got for this one is still as it was."""
        held = [(self._held.get(lease.resource), lease) for lease in grant.leases] if grant else []
        return bool(held) and all(now and now.life.live and now.lease.token == lease.token for now, lease in held)

    async def _grant(self, me: Waiter, asked_ns: int, end_ns: int) -> Denied | None:
        """Get the grant of a use, and of those that can share it."""
        need = me.need = self._with_new(me.need)
        me.grant = me.below = None
        is_first, others = self._waiters.is_first_use(need), self._waiters.behind(me)
        if denied := self._in_the_way(need) or self._cannot_convert(need.want):
            return denied
        if me.refusal is not None:
            return await self._refused(need, me.refusal)
        paths_ns = None if is_first and self._disks.are_confirmed(need.device.resources) else self._now_ns()
        denied = await self._check_cluster(need, self._left_s(end_ns))
        if denied := denied or (
            None if paths_ns is None else await self._disks.against_paths(need, self._left_s(end_ns))
        ):
            return denied
        others = await self._fit_to_share(need, others, end_ns)
        is_joint = bool(others)
        denied = await self._serve(me, others, asked_ns, end_ns)
        if denied and is_joint and not denied.blocking and self._left_s(end_ns) > LAST_TRY_S:
            denied = await self._serve(me, others := [], asked_ns, end_ns)  # another one may have been the cause
        if denied is None and is_first and me.grant is not None:
            me.below = await self._disks.look_below(me.grant.leases, need, paths_ns)
            for each in () if me.below.has_failed else others:
                each.below = me.below
        return denied

    async def _fit_to_share(self, first: Need, others: list[Waiter], end_ns: int) -> list[Waiter]:
        """Select the uses that pass the checks before a grant, as far as these depend on their volumes.

        It is the first caller who waits. So the store is read once for all, and for at most half of the time left.
        """
        for each in others:
            each.need = self._with_new(each.need)
        running = (each for each in others if not any(map(self._ledger.is_stopped, each.need.resources)))
        fit = [each for each in running if not self._in_the_way(each.need)]
        denied = await self._check_cluster(_for_all(first, fit), self._left_s(end_ns) / 2)
        if denied is None:
            return fit
        used = Resources(use.lease.resource for use in denied.users)
        return [each for each in fit if denied.users and not any(map(used.meet, each.need.new))]

    async def _serve(self, me: Waiter, others: list[Waiter], asked_ns: int, end_ns: int) -> Denied | None:
        """Ask the store, and reserve the disks. Those that get no grant are taken out of ``others``."""
        need, disks = me.need, frozenset(me.need.device.resources)
        asked = disks.union(*(each.need.device.resources for each in others))
        if denied := await self._look_at_reservations(asked, need):
            return denied
        async with contextlib.AsyncExitStack() as pool_turn:
            # All members of a pool need its turn, so it is had for the store alone, and always after that of disks.
            await pool_turn.enter_async_context(self._turns.of(need.resources - disks))
            with self._binding:
                outcome = await self._ask_and_evict(me, others, asked_ns, end_ns)
                if isinstance(outcome, Denied):
                    return await self._refused(need, outcome)
                return self._for_reader(need, await self._granted(outcome, [me, *others], end_ns, pool_turn))

    async def _refused(self, need: Need, denied: Denied) -> Denied:
        self._learn(denied)
        if denied.blocking:
            await self._checks.hear_refusal(need.device, denied.blocking)
        return self._for_reader(need, denied)

    def _for_reader(self, need: Need, outcome: _Outcome) -> _Outcome:
        """Tell a reader that was to become a writer what its refusal may have left."""
        if need.want.read_under and isinstance(outcome, Denied) and not outcome.blocking:
            return replace(outcome, reason=f"{outcome.reason}; its lease may stay exclusive until you umount it here")
        return outcome

    async def _granted(
        self, outcome: Granted, uses: list[Waiter], end_ns: int, pool_turn: contextlib.AsyncExitStack
    ) -> Denied | None:
        """Do what all uses of a grant need, or say why none can begin. The others have the turn of their volumes."""
        need, parts = uses[0].need, {each: part_for(each.need, outcome) for each in uses}
        disks = [lease for lease in outcome.leases if not is_pool(lease.resource.lun)]
        new = frozenset(lease.resource for lease in disks if lease.resource not in self._held)
        late = [self._enter(parts[each], each.need) for each in uses]  # first: whatever happens, we know what is ours
        if denied := next(filter(None, late), None):
            return self._publish(outcome.leases) or denied
        self._permit(parts[uses[0]].leases, need)
        for pool in _pools(outcome):  # the permit keeps its lease
            make_usable(self._ledger, pool, NoBlocks())
        await pool_turn.aclose()
        denied = (
            await self._client.session.until_live(self._left_s(end_ns))
            or await self._check_cluster(_for_all(need, uses), self._left_s(end_ns), granted=True)
            or await self._reserve(disks, need)
        )
        if denied:
            return self._unused(outcome, new, need, self._publish(outcome.leases) or denied)
        for each, part in parts.items():
            each.grant, each.new = part, new & each.need.resources
        return None

    async def _use(self, me: Waiter, end_ns: int) -> Granted | Denied:
        """Make the disks of a grant ready for one use, or say why it cannot begin."""
        need, outcome = me.need, me.grant
        assert outcome is not None, "it has a grant, or was refused"
        self._permit(outcome.leases, need)
        disks = [lease for lease in outcome.leases if not is_pool(lease.resource.lun)]
        denied = (
            await self._disks.against_use(disks, need, me.below)
            or await self._client.session.until_live(self._left_s(end_ns))  # the disks may have taken long
            or self._lost_pool(_pools(outcome))
        )
        # what was granted is ours, refused or not: its uses are counted for it, and it is promised
        if denied := self._publish(outcome.leases) or denied:
            return self._unused(outcome, me.new, need, denied)
        self._permit(outcome.leases, need)
        self._vetoes.cleans.used(outcome.leases, need.facts.get("kind", ""))
        return outcome

    def _unused(self, outcome: Granted, new: Iterable[ResourceId], need: Need, denied: Denied) -> Denied:
        """Let the leases of a grant go again, because of this refusal."""
        if need.request is not None:
            self._held.refused(resource for resource in new if resource in self._held)
            self.permit_over(need.request)
        self._releases.look_soon(lease.resource for lease in outcome.leases)
        return denied

    def _with_new(self, need: Need) -> Need:
        return replace(need, new=tuple(self._checks.new_in(need, self._held)))

    def _left_s(self, end_ns: int) -> float:
        return (end_ns - self._now_ns()) / 1e9

    def _publish(self, leases: Iterable[Lease]) -> Denied | None:
        """Publish a grant. Without its promise, it does not reach the guard's table."""
        try:
            self._ledger.publish(lease.resource for lease in leases)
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
        if any(lease.resource in self._held.changed for lease in leases) and (denied := self._publish(leases)):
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
        if not need.new:
            return None
        return await self._checks.against(need.device, need.new, need.want.mode, left_s, granted=granted)

    async def _look_at_reservations(self, disks: frozenset[ResourceId], need: Need) -> Denied | None:
        """Find out whether a writer's disks can be reserved, before its lease promises that."""
        if need.want.mode is Mode.PR:
            return None
        request_clock.step(("the reservation of {}", need.device.dev))
        return await self._ledger.reservations.look(disks, in_use=need.in_use)

    async def _ask_and_evict(self, me: Waiter, others: list[Waiter], asked_ns: int, end_ns: int) -> Granted | Denied:
        """Ask the store. If the storage can be made to refuse all who are in the way, ask again after that."""
        need, wanted = me.need, frozenset(me.need.device.resources)
        reservations, writes = self._ledger.reservations, need.want.mode is not Mode.PR
        outcome = await self._ask_for_free(me, others, asked_ns, end_ns)
        if isinstance(outcome, Granted) or need.in_use or need.ties or not (writes and need.takes_over):
            return outcome
        request_clock.step(("the checks of {} before an eviction", need.device.dev))
        if denied := await foreseen(self._vetoes, outcome, wanted, need.want):
            return denied
        request_clock.step(("the eviction of the holder of {}", need.device.dev))
        if denied := await pool_evictions.evict(reservations, self._store, outcome, wanted, self._left_s(end_ns)):
            return denied
        self._learn(outcome)  # the marks of these holders are excused when their leases have gone
        return await self._ask_for_free(me, others, asked_ns, end_ns)

    async def _ask_for_free(self, me: Waiter, others: list[Waiter], asked_ns: int, end_ns: int) -> Granted | Denied:
        """Ask for all, and again without those that are refused. These keep their refusal, unless it may be evicted."""
        while True:
            others[:] = self._waiters.still_there(others)
            outcome = await self._ask_store([each.need for each in (me, *others)], asked_ns, end_ns)
            if isinstance(outcome, Granted) or not (others and outcome.blocking):
                return outcome
            blocked = {each: in_the_way(outcome.blocking, self._claims(each.need)) for each in (me, *others)}
            for each in others:
                if any(held.liveness is not Liveness.PREEMPTIBLE for held in blocked[each]):
                    each.refusal = refusal(blocked[each])
            if blocked[me]:
                self._learn(outcome)
                others[:] = [each for each in others if each.refusal is None]
                return refusal(blocked[me])
            others[:] = [each for each in others if not blocked[each]] if any(blocked.values()) else []

    async def _ask_store(self, needs: list[Need], asked_ns: int, end_ns: int) -> Granted | Denied:
        first = needs[0]
        if not first.vouched and (denied := self._client.may_not_ask({r.lun for r in first.device.resources})):
            return denied
        claims = self._claims(first).union(*(self._claims(each, self._facts(each)) for each in needs[1:]))
        request_clock.step(STORE)
        left_s = self._left_s(end_ns)
        return await self._turns.ask(self._store, claims, self._facts(first), asked_ns=asked_ns, left_s=left_s)

    def _facts(self, need: Need) -> dict[str, str]:
        wanted = frozenset(need.device.resources)
        named = list(dict.fromkeys((*need.pools, *self._held.pools_of(wanted))))[:MOST_POOLS]
        pools = {str(pool.resource): pool.name for pool in named}
        others = {name: fact for name, fact in need.facts.items() if not is_pool(name) and name != COPY}
        copy = {COPY: "yes"} if self._vetoes.are_copies(wanted) else {}
        facts = {**pools, **self._client.facts, **copy, **others}
        if isinstance(need.want, ForTables):
            facts["kind"] = str(UseKind.DM_LOAD)
        return facts

    def _claims(self, need: Need, facts: Mapping[str, str] | None = None) -> frozenset[Claim]:
        """``facts``: if they are not those of the set."""
        claims = self._held.claims(need.device, need.want.mode, need.want.handover)
        claims |= {Claim(pool.resource) for pool in need.pools}
        return frozenset(replace(x, in_use=need.in_use, takes_over=need.takes_over, facts=facts or {}) for x in claims)

    def _learn(self, denied: Denied) -> None:
        if denied.standing is Standing.ELSEWHERE:
            self._others.learn(denied.blocking)
            self._ledger.publish()
        else:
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
                self._ledger.publish([lease.resource])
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


def _for_all(first: Need, uses: Iterable[Waiter]) -> Need:
    """Let one need stand for several uses of the same disks, in the check of the cluster."""
    return replace(first, new=tuple(resource for each in uses for resource in each.need.new))


def _pools(outcome: Granted) -> set[ResourceId]:
    return {lease.resource for lease in outcome.leases if is_pool(lease.resource.lun)}
