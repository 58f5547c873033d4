# SPDX-License-Identifier: GPL-2.0-or-later
"""Acquires the leases of one device, step by step. The order of the steps protects data.

``_obtain_grant`` has the steps under the LUN's lock, which also serve the first uses of other volumes that wait for
that lock (``joint_grants.py``). ``_check_and_publish`` has those of each single use. The first step that returns
a refusal ends the acquisition.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import TypeVar

from enforcer.daemon.checks.marks import MarkChecker
from enforcer.daemon.devices.guard.guard_leases import most_specific
from enforcer.daemon.leases.grant.disk_checks import DiskChecks
from enforcer.daemon.leases.grant.eviction_checks import check_before_eviction
from enforcer.daemon.leases.grant.grant_checks import GrantChecks
from enforcer.daemon.leases.grant.joint_grants import GrantWaiter, GrantWaiters, blocking_for, grant_part_for
from enforcer.daemon.leases.grant.lease_need import LeaseNeed
from enforcer.daemon.leases.grant.sharing import STALE_READER, UMOUNT_FIRST, LeaseTerms, SharingChecks, mode_covers
from enforcer.daemon.leases.grant.table_terms import TableLeaseTerms
from enforcer.daemon.leases.grant.terms_binding import TermsBinding
from enforcer.daemon.leases.grant.usable import make_usable
from enforcer.daemon.leases.holdings import UnbrokenLeases, deny_stale_token, has_grown
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.ledger import LeaseLedger, PromiseNotWrittenError
from enforcer.daemon.leases.lun_locks import LAST_TRY_S
from enforcer.daemon.leases.release.releaser import LeaseReleaser
from enforcer.daemon.leases.waivers import Waivers
from enforcer.daemon.reservations import pool_evictions
from enforcer.daemon.usage.proofs import NoBlocks
from enforcer.daemon.usage.readers import Readers
from enforcer.model import lifecycle, request_clock
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Device, Mode, ResourceId, ResourceSet, UseKind
from enforcer.model.lease import COPY, Claim, Denied, Granted, Guarantee, HeldLease, Lease, LeaseStatus, Liveness
from enforcer.model.lifecycle import LeaseAction
from enforcer.model.steps import STORE
from enforcer.stores.refusals import make_refusal
from enforcer.util.errors import EnforcerError
from enforcer.util.replace import replace

_Outcome = TypeVar("_Outcome", Denied, Denied | None, Granted | Denied)
PERMIT_NS = 10_000_000_000  # how long a permitted caller may take to reach its device before the permit is forgotten
MAX_POOLS = 8  # among the facts of one lease, of which a store keeps 16
_REACQUIRE_S = 5.0  # of a caller's time, to release a lease and take it again
_STOPPED = Denied(
    LeaseStatus.UNKNOWN,
    "its lease was taken over, so its uses here are stopped",
    remedy="umount them, or end them; see enforcer status",
)


class LeaseAcquirer:
    """Asks the store, makes the disks ready for their first use, and keeps the permits."""

    def __init__(
        self,
        client: LeaseClient,
        ledger: LeaseLedger,
        releaser: LeaseReleaser,
        *,
        sharing: SharingChecks,
        readers: Readers,
        waivers: Waivers,
        mark_checker: MarkChecker,
        disk_checks: DiskChecks,
        binding: TermsBinding,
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
        self._locks = ledger.locks
        self._now_ns = ledger.locks.now_ns
        self._releaser = releaser
        self._sharing = sharing
        self._readers = readers
        self._waivers = waivers
        self._mark_checker = mark_checker
        self._disk_checks = disk_checks
        self._waiters = GrantWaiters(ledger.held)

    async def acquire(self, need: LeaseNeed, budget_s: float) -> Granted | Denied:
        """Acquire all leases of ``need``, or none, within ``budget_s`` seconds."""
        asked_ns, is_new = self._now_ns(), not any(resource in self._held for resource in need.resources)
        outcome = await self._acquire_once(need, budget_s)
        if not is_new or need.request is None or need.in_use or not self._needs_new_promise(outcome):
            return outcome
        if budget_s < 3 * (self._now_ns() - asked_ns) / 1e9 + _REACQUIRE_S:
            return outcome  # a use without a promise is better than a refusal
        self.end_permit(need.request)
        for resource in sorted(need.resources, key=lambda each: is_pool(each.lun)):
            with contextlib.suppress(EnforcerError, OSError):  # the second try finds out what is left of the lease
                await self._releaser.try_release(resource)
        return await self._acquire_once(need, budget_s - (self._now_ns() - asked_ns) / 1e9)

    def _needs_new_promise(self, outcome: Granted | Denied) -> bool:
        """Return True if the join has found that a LUN cannot be reserved.

        Only a new lease can promise a cut instead.
        """
        leases = outcome.leases if isinstance(outcome, Granted) else ()
        reserved = (self._held.get(lease.resource) for lease in leases if lease.guarantee is Guarantee.RESERVATION)
        return any(held and held.lease.guarantee is Guarantee.NONE for held in reserved) and self._fences_itself()

    async def _acquire_once(self, need: LeaseNeed, budget_s: float) -> Granted | Denied:
        wanted = need.resources
        asked_ns = self._now_ns()
        if any(map(self._ledger.is_stopped, wanted)):
            return await self._deny_stopped(need)
        if not need.in_use and (denied := self._sharing.check_readers(need.device, need.terms, itself=True)):
            return denied
        await self.release_left_over(need.device, need.terms)
        if reused := self._reuse_held(wanted, need):
            return reused
        waiter, disks, end_ns = GrantWaiter(need), need.device.resources, asked_ns + int(budget_s * 1e9)
        async with self._locks.lock_volumes(disks), contextlib.AsyncExitStack() as lun_lock:
            with self._waiters.waiting(waiter):
                await lun_lock.enter_async_context(self._locks.lock_luns(disks))
            if reused := self._reuse_held(wanted, need):
                return reused
            if not self._is_still_valid(waiter.grant) and (
                denied := await self._obtain_grant(waiter, asked_ns, end_ns)
            ):
                return denied
            if waiter.below is not None:
                await lun_lock.aclose()  # the rest concerns only its volume, and may be slow
            return self._add_reader_hint(need, await self._check_and_publish(waiter, end_ns))

    def _is_still_valid(self, grant: Granted | None) -> bool:
        """Return True if a grant that another use has obtained for this one is unchanged."""
        held = [(self._held.get(lease.resource), lease) for lease in grant.leases] if grant else []
        return bool(held) and all(now and now.state.live and now.lease.token == lease.token for now, lease in held)

    async def _obtain_grant(self, waiter: GrantWaiter, asked_ns: int, end_ns: int) -> Denied | None:
        """Get the grant of a use, and of those that can share it."""
        need = waiter.need = self._with_new_resources(waiter.need)
        waiter.grant = waiter.below = None
        is_first, others = self._waiters.is_first_use(need), self._waiters.joiners(waiter)
        if denied := self._check_local_uses(need) or self._check_conversion(need.terms):
            return denied
        if waiter.refusal is not None:
            return await self._handle_refusal(need, waiter.refusal)
        paths_ns = None if is_first and self._disk_checks.are_confirmed(need.device.resources) else self._now_ns()
        denied = await self._check_cluster(need, self._left_s(end_ns))
        if denied := denied or (
            None if paths_ns is None else await self._disk_checks.check_paths(need, self._left_s(end_ns))
        ):
            return denied
        others = await self._select_joiners(need, others, end_ns)
        is_joint = bool(others)
        denied = await self._request_and_reserve(waiter, others, asked_ns, end_ns)
        if denied and is_joint and not denied.blocking and self._left_s(end_ns) > LAST_TRY_S:
            # Another one may have been the cause.
            denied = await self._request_and_reserve(waiter, others := [], asked_ns, end_ns)
        if denied is None and is_first and waiter.grant is not None:
            waiter.below = await self._disk_checks.check_disks_below(waiter.grant.leases, need, paths_ns)
            for each in () if waiter.below.has_failed else others:
                each.below = waiter.below
        return denied

    async def _select_joiners(self, first: LeaseNeed, others: list[GrantWaiter], end_ns: int) -> list[GrantWaiter]:
        """Select the uses that pass the checks before a grant, as far as these depend on their volumes.

        It is the first caller who waits. So the store is read once for all, and for at most half of the time left.
        """
        for each in others:
            each.need = self._with_new_resources(each.need)
        running = (each for each in others if not any(map(self._ledger.is_stopped, each.need.resources)))
        fit = [each for each in running if not self._check_local_uses(each.need)]
        denied = await self._check_cluster(_combined_need(first, fit), self._left_s(end_ns) / 2)
        if denied is None:
            return fit
        used = ResourceSet(use.lease.resource for use in denied.users)
        return [each for each in fit if denied.users and not any(map(used.overlaps, each.need.new))]

    async def _request_and_reserve(
        self, waiter: GrantWaiter, others: list[GrantWaiter], asked_ns: int, end_ns: int
    ) -> Denied | None:
        """Ask the store, and reserve the disks. Those that get no grant are taken out of ``others``."""
        need, disks = waiter.need, frozenset(waiter.need.device.resources)
        asked = disks.union(*(each.need.device.resources for each in others))
        if denied := await self._check_reservations(asked, need):
            return denied
        async with contextlib.AsyncExitStack() as pool_lock:
            # All members of a pool need its lock, so it is held for the store alone, and always after that of disks.
            await pool_lock.enter_async_context(self._locks.lock(need.resources - disks))
            with self._binding:
                outcome = await self._ask_and_evict(waiter, others, asked_ns, end_ns)
                if isinstance(outcome, Denied):
                    return await self._handle_refusal(need, outcome)
                return self._add_reader_hint(
                    need, await self._handle_grant(outcome, [waiter, *others], end_ns, pool_lock)
                )

    async def _handle_refusal(self, need: LeaseNeed, denied: Denied) -> Denied:
        self._record_refusal(denied)
        if denied.blocking:
            await self._checks.on_refusal(need.device, denied.blocking)
        return self._add_reader_hint(need, denied)

    def _add_reader_hint(self, need: LeaseNeed, outcome: _Outcome) -> _Outcome:
        """Add to the refusal of a reader that was to become a writer that its lease may stay exclusive."""
        if need.terms.reader_token and isinstance(outcome, Denied) and not outcome.blocking:
            return replace(outcome, reason=f"{outcome.reason}; its lease may stay exclusive until you umount it here")
        return outcome

    async def _handle_grant(
        self, outcome: Granted, uses: list[GrantWaiter], end_ns: int, pool_lock: contextlib.AsyncExitStack
    ) -> Denied | None:
        """Do what all uses of a grant need, or return why none can begin.

        The other uses hold the locks of their volumes.
        """
        need, parts = uses[0].need, {each: grant_part_for(each.need, outcome) for each in uses}
        disks = [lease for lease in outcome.leases if not is_pool(lease.resource.lun)]
        new = frozenset(lease.resource for lease in disks if lease.resource not in self._held)
        # First: whatever happens, we know what is ours.
        late = [self._record_grant(parts[each], each.need) for each in uses]
        if denied := next(filter(None, late), None):
            return self._publish(outcome.leases) or denied
        self._add_permit(parts[uses[0]].leases, need)
        for pool in _pools(outcome):  # the permit keeps its lease
            make_usable(self._ledger, pool, NoBlocks())
        await pool_lock.aclose()
        denied = (
            await self._client.session.wait_until_live(self._left_s(end_ns))
            or await self._check_cluster(_combined_need(need, uses), self._left_s(end_ns), granted=True)
            or await self._reserve(disks, need)
        )
        if denied:
            return self._abandon_grant(outcome, new, need, self._publish(outcome.leases) or denied)
        for each, part in parts.items():
            each.grant, each.new = part, new & each.need.resources
        return None

    async def _check_and_publish(self, waiter: GrantWaiter, end_ns: int) -> Granted | Denied:
        """Make the disks of a grant ready for one use, or return why it cannot begin."""
        need, outcome = waiter.need, waiter.grant
        assert outcome is not None, "it has a grant, or was refused"
        self._add_permit(outcome.leases, need)
        disks = [lease for lease in outcome.leases if not is_pool(lease.resource.lun)]
        denied = (
            await self._disk_checks.check_use(disks, need, waiter.below)
            or await self._client.session.wait_until_live(self._left_s(end_ns))  # the disks may have taken long
            or self._check_pool_leases(_pools(outcome))
        )
        # what was granted is ours, refused or not: its uses are counted for it, and it is promised
        if denied := self._publish(outcome.leases) or denied:
            return self._abandon_grant(outcome, waiter.new, need, denied)
        self._add_permit(outcome.leases, need)
        self._mark_checker.clean_releases.on_use(outcome.leases, need.facts.get("kind", ""))
        return outcome

    def _abandon_grant(self, outcome: Granted, new: Iterable[ResourceId], need: LeaseNeed, denied: Denied) -> Denied:
        """Schedule the release of a grant's leases, because of this refusal."""
        if need.request is not None:
            self._held.mark_refused(resource for resource in new if resource in self._held)
            self.end_permit(need.request)
        self._releaser.schedule_check(lease.resource for lease in outcome.leases)
        return denied

    def _with_new_resources(self, need: LeaseNeed) -> LeaseNeed:
        return replace(need, new=tuple(self._checks.new_resources(need, self._held)))

    def _left_s(self, end_ns: int) -> float:
        return (end_ns - self._now_ns()) / 1e9

    def _publish(self, leases: Iterable[Lease]) -> Denied | None:
        """Publish a grant. Without its promise, it does not reach the guard's table."""
        try:
            self._ledger.publish(lease.resource for lease in leases)
        except PromiseNotWrittenError as error:
            return Denied(
                LeaseStatus.UNKNOWN, f"the promise of its lease cannot be written: {error}", remedy="try again"
            )
        return None

    # -- the steps up to the store's answer ----------------------------------------------------------------------------

    async def release_left_over(self, device: Device, terms: LeaseTerms) -> None:
        """Release the device's unused leases that have another mode, or date from before an eviction.

        Raises nothing.
        """
        evicted = self._held.on_luns(*filter(self._ledger.reservations.is_deposed, {r.lun for r in device.resources}))
        for resource in self._sharing.left_over(device.resources, terms).union(evicted):
            with contextlib.suppress(EnforcerError, OSError), request_clock.own_timeouts():  # the request goes on
                await request_clock.during(
                    ("the release of an old lease of {}", device.dev), self._releaser.try_release(resource)
                )

    async def _deny_stopped(self, need: LeaseNeed) -> Denied:
        """Return the refusal for a stopped use, with the new holders.

        They learn of its writes only from the round's report of a conflict.
        """
        theirs = list[HeldLease]()
        with contextlib.suppress(EnforcerError):
            for resource in need.device.resources if need.in_use else ():
                foreign = (held for held in await self._store.leases(resource.lun) if not self._client.is_mine(held))
                theirs += (held for held in foreign if held.lease.resource.overlaps(resource))
        return replace(_STOPPED, status=LeaseStatus.ELSEWHERE, blocking=tuple(theirs)) if theirs else _STOPPED

    def _reuse_held(self, wanted: frozenset[ResourceId], need: LeaseNeed) -> Granted | Denied | None:
        """Permit the use under leases that are live here already. Return None if they do not suffice.

        That needs neither the store nor the LUN's lock: a release checks for the permit in the same step of the loop in
        which it sets the table to CLOSING.
        """
        held = [self._held[h] for h in (most_specific(self._held, r) for r in wanted) if h is not None]
        if not held or len(held) < len(wanted) or not all(mode_covers(h.lease.mode, need.terms.mode) for h in held):
            return None
        if not self._held.covers_extents(need.device) or any(h.lease.handover != need.terms.handover for h in held):
            return None
        if any(h.after_handover for h in held):
            return None
        if not self._held.has_pools(need.device, need.pools):
            return None  # only a common grant gives the pool the weakest guarantee of its members
        late = self._waivers.is_needed()
        asked = lifecycle.Asked(not late, waived=late and self._waivers.covers((need.device.dev, *need.others)))
        if any(LeaseAction.PERMIT not in lifecycle.step(h.state, asked)[1] for h in held):
            return None
        leases = tuple(h.lease for h in held)
        if any(lease.resource in self._held.changed for lease in leases) and (denied := self._publish(leases)):
            return denied  # the guard would refuse, and the permit would keep a lease that holds up all others
        self._add_permit(leases, need)
        self._mark_checker.clean_releases.on_use(leases, need.facts.get("kind", ""))
        return Granted(max(lease.token for lease in leases), leases, False)

    def _check_local_uses(self, need: LeaseNeed) -> Denied | None:
        """Return a refusal if a use on this node blocks the lease.

        A use that has begun needs its lease regardless of readers.
        """
        denied = self._sharing.check_shared_use(need.device, need.terms)
        return denied or (None if need.in_use else self._sharing.check_readers(need.device, need.terms))

    def _check_conversion(self, terms: LeaseTerms) -> Denied | None:
        """Keep a reader from becoming a writer on an external store.

        Such a store makes a new grant for another mode, so that counts as fresh.
        """
        if terms.reader_token and self._store.name == "external":
            reason = "an external store cannot tell whether another node has written since its reader began"
            return Denied(LeaseStatus.UNKNOWN, reason, remedy=UMOUNT_FIRST)
        return None

    async def _check_cluster(self, need: LeaseNeed, left_s: float, *, granted: bool = False) -> Denied | None:
        if not need.new:
            return None
        return await self._checks.check(need.device, need.new, need.terms.mode, left_s, granted=granted)

    async def _check_reservations(self, disks: frozenset[ResourceId], need: LeaseNeed) -> Denied | None:
        """Find out whether a writer's disks can be reserved, before its lease promises that."""
        if need.terms.mode is Mode.PR:
            return None
        request_clock.step(("the reservation of {}", need.device.dev))
        return await self._ledger.reservations.check_luns(disks, in_use=need.in_use)

    async def _ask_and_evict(
        self, waiter: GrantWaiter, others: list[GrantWaiter], asked_ns: int, end_ns: int
    ) -> Granted | Denied:
        """Ask the store. If all blockers can be evicted at the storage, do that and ask again."""
        need, wanted = waiter.need, frozenset(waiter.need.device.resources)
        reservations, writes = self._ledger.reservations, need.terms.mode is not Mode.PR
        outcome = await self._ask_for_unblocked(waiter, others, asked_ns, end_ns)
        if isinstance(outcome, Granted) or need.in_use or need.only_adds_pools or not (writes and need.takes_over):
            return outcome
        request_clock.step(("the checks of {} before an eviction", need.device.dev))
        if denied := await check_before_eviction(self._mark_checker, outcome, wanted, need.terms):
            return denied
        request_clock.step(("the eviction of the holder of {}", need.device.dev))
        if denied := await pool_evictions.evict(reservations, self._store, outcome, wanted, self._left_s(end_ns)):
            return denied
        self._record_refusal(outcome)  # the marks of these holders are excused when their leases have gone
        return await self._ask_for_unblocked(waiter, others, asked_ns, end_ns)

    async def _ask_for_unblocked(
        self, waiter: GrantWaiter, others: list[GrantWaiter], asked_ns: int, end_ns: int
    ) -> Granted | Denied:
        """Ask for all uses, and again without those that are refused.

        These keep their refusal, unless their blockers may be evicted.
        """
        while True:
            others[:] = self._waiters.still_waiting(others)
            outcome = await self._ask_store([each.need for each in (waiter, *others)], asked_ns, end_ns)
            if isinstance(outcome, Granted) or not (others and outcome.blocking):
                return outcome
            blocked = {each: blocking_for(outcome.blocking, self._claims(each.need)) for each in (waiter, *others)}
            for each in others:
                if any(held.liveness is not Liveness.PREEMPTIBLE for held in blocked[each]):
                    each.refusal = make_refusal(blocked[each])
            if blocked[waiter]:
                self._record_refusal(outcome)
                others[:] = [each for each in others if each.refusal is None]
                return make_refusal(blocked[waiter])
            others[:] = [each for each in others if not blocked[each]] if any(blocked.values()) else []

    async def _ask_store(self, needs: list[LeaseNeed], asked_ns: int, end_ns: int) -> Granted | Denied:
        first = needs[0]
        if not first.vouched and (denied := self._client.check_store_scope({r.lun for r in first.device.resources})):
            return denied
        claims = self._claims(first).union(*(self._claims(each, self._facts(each)) for each in needs[1:]))
        request_clock.step(STORE)
        left_s = self._left_s(end_ns)
        return await self._locks.ask_store(self._store, claims, self._facts(first), asked_ns=asked_ns, left_s=left_s)

    def _facts(self, need: LeaseNeed) -> dict[str, str]:
        wanted = frozenset(need.device.resources)
        named = list(dict.fromkeys((*need.pools, *self._held.pools_of(wanted))))[:MAX_POOLS]
        pools = {str(pool.resource): pool.name for pool in named}
        others = {name: fact for name, fact in need.facts.items() if not is_pool(name) and name != COPY}
        copy = {COPY: "yes"} if self._mark_checker.are_copies(wanted) else {}
        facts = {**pools, **self._client.facts, **copy, **others}
        if isinstance(need.terms, TableLeaseTerms):
            facts["kind"] = str(UseKind.DM_LOAD)
        return facts

    def _claims(self, need: LeaseNeed, facts: Mapping[str, str] | None = None) -> frozenset[Claim]:
        """Return the claims of one use. ``facts``: its own, if they differ from those of the set."""
        claims = self._held.claims(need.device, need.terms.mode, need.terms.handover)
        claims |= {Claim(pool.resource) for pool in need.pools}
        return frozenset(replace(x, in_use=need.in_use, takes_over=need.takes_over, facts=facts or {}) for x in claims)

    def _record_refusal(self, denied: Denied) -> None:
        if denied.status is LeaseStatus.ELSEWHERE:
            self._others.add_blocking(denied.blocking)
            self._ledger.publish()
        else:
            self._binding.mark_uncertain()

    # -- the steps after a grant ---------------------------------------------------------------------------------------

    def _record_grant(self, outcome: Granted, need: LeaseNeed) -> Denied | None:
        """Record the leases as ours. Refuse the use if a blocker has appeared while the store was asked."""
        terms = need.terms
        actions = set[LeaseAction]()
        late = self._check_local_uses(need)
        # The store had lost the reader's lease, and this node did not know.
        if terms.reader_token and outcome.fresh:
            self._readers.mark_outdated(need.device.dev)
            late = Denied(LeaseStatus.UNKNOWN, STALE_READER, remedy=UMOUNT_FIRST)
        self._mark_checker.clean_releases.on_grant(outcome)
        for lease in outcome.leases:
            before = self._held.get(lease.resource)
            # Others wrote, and the caller waits.
            alone = not late and self._sharing.needs_conversion(lease.resource, terms)
            # whoever comes must ask until the map has passed the check, also if the lease was live before
            needs_check = alone or (terms.check is not None and before is not None and has_grown(before.lease, lease))
            idle = before is None or needs_check or self._releaser.is_idle(lease.resource, before)
            reserves = lease.guarantee is Guarantee.RESERVATION
            event = lifecycle.StoreGranted(lease.token, outcome.fresh or needs_check or before is None, idle, reserves)
            mapped = before is not None and not before.guard_lease.raw
            actions.update(self._held.apply_event(lease.resource, event, lease))
            if isinstance(terms, TableLeaseTerms) and lease.resource in self._held:
                self._held.set_mapped(lease.resource, mapped=mapped)
        return deny_stale_token(outcome) if LeaseAction.REFUSE in actions else late

    async def _reserve(self, disks: list[Lease], need: LeaseNeed) -> Denied | None:
        """Have the storage refuse other nodes, where the leases promise that."""
        request_clock.step(("the reservation of {}", need.device.dev))
        return await self._ledger.reservations.join(disks, on_lowered=self._withdraw_reservation_promise)

    def _withdraw_reservation_promise(self, lun: str) -> None:
        """Apply here that a join has withdrawn the promise of a reservation in the store."""
        for lease in (self._held[resource].lease for resource in self._held.on_luns(lun)):
            if lease.guarantee is Guarantee.RESERVATION:
                self._held.apply_event(
                    lease.resource, lifecycle.StoreRead(lease.token), replace(lease, guarantee=Guarantee.NONE)
                )

    def _check_pool_leases(self, pools: set[ResourceId]) -> Denied | None:
        if all(pool in UnbrokenLeases(self._held) for pool in pools):
            return None
        return Denied(LeaseStatus.UNKNOWN, "the lease of its pool has gone meanwhile", remedy="try again")

    # -- permits -------------------------------------------------------------------------------------------------------

    def _add_permit(self, leases: tuple[Lease, ...], need: LeaseNeed) -> None:
        """Keep the leases until the use has begun. One that has begun already is found by its count."""
        for lease in leases:
            held = self._held[lease.resource]
            held.refused, held.kept = False, None
            if need.facts.get("kind") == UseKind.DM_LOAD and self._held.set_mapped(lease.resource, mapped=True):
                self._ledger.publish([lease.resource])
            if need.request is not None:
                held.permits[need.request] = self._now_ns() + PERMIT_NS + int(request_clock.remaining_s() * 1e9)
                request_clock.at_end(partial(self._restart_permit_timer, held.permits, need.request))

    def end_permit(self, request: int) -> None:
        """End the permit of a request whose use has begun (and is counted now) or has failed."""
        self._readers.end_permit(request)
        self._releaser.schedule_check(
            [r for r, held in self._held.items() if held.permits.pop(request, None) is not None]
        )

    def _restart_permit_timer(self, permits: dict[int, int], request: int) -> None:
        """Let a permit expire ``PERMIT_NS`` from now. Call it when its request has been judged."""
        if request in permits:
            permits[request] = self._now_ns() + PERMIT_NS


def _combined_need(first: LeaseNeed, uses: Iterable[GrantWaiter]) -> LeaseNeed:
    """Let one need stand for several uses of the same disks, in the check of the cluster."""
    return replace(first, new=tuple(resource for each in uses for resource in each.need.new))


def _pools(outcome: Granted) -> set[ResourceId]:
    return {lease.resource for lease in outcome.leases if is_pool(lease.resource.lun)}
