# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases of this node: taken before the first use, kept as long as anything uses them, given back after the last.

Giving back is the delicate half. First the guard table says CLOSING, so nothing new can start; then the kernel's
counts are read again, because an open may have slipped in before; then every device of the resource must let itself
be opened exclusively; only then is the store told. Any doubt on the way leads back to LIVE, never forward.

What follows from what happened is decided in ``model/lifecycle.py``, a pure function that tools/model explores. Here it
is done: the store asked, devices looked at, the table written.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from enforcer.cluster.store import Telling
from enforcer.model import lifecycle
from enforcer.model.clock import boot_ns
from enforcer.model.errors import EnforcerError, LeaseLost
from enforcer.model.lease import Claim, Denied, Granted, Guarantee, HeldLease, Lease, Standing
from enforcer.model.lease_names import is_name
from enforcer.model.lifecycle import Action, step
from enforcer.model.resource import Device, DevNum, Mode, ResourceId, Resources, UseKind
from enforcer.model.volumes import CHANGE, WISHES, is_change
from enforcer.storage.disk_access import DiskAccess
from enforcer.workflow.disks.devices import Devices
from enforcer.workflow.disks.freshness import Freshness
from enforcer.workflow.disks.grips import Hold, most_specific, reaches
from enforcer.workflow.disks.lease_reservations import Reservations
from enforcer.workflow.disks.partitions import PartitionTables
from enforcer.workflow.disks.unused import Vacancy
from enforcer.workflow.disks.use_counts import MOMENT_NS, Uses
from enforcer.workflow.disks.veto_checks import Vetoes
from enforcer.workflow.leasing.holdings import Held, Holdings, forgetful, grows
from enforcer.workflow.leasing.lease_client import LeaseClient
from enforcer.workflow.leasing.lun_locks import Turns
from enforcer.workflow.leasing.others_leases import OnLun, OthersLeases
from enforcer.workflow.leasing.sharing import EXCLUSIVE, Sharing, Want, covers, want_in_use
from enforcer.workflow.portions import PORTION, in_portions

log = logging.getLogger(__name__)
PERMIT_NS = 10_000_000_000  # how long a permitted caller may take to reach its device before the permit is forgotten
LEFT_OVER_NS = 3_000_000_000  # how often counts without a use are looked into
RESCAN_USES_NS = 5_000_000_000  # how often uses that the kernel did not count are looked for
RESTATE_S = 3.0
ALL_S = 1.0  # how often everything is looked at that is held
REOPENED_POLL_S = 0.1  # how often to ask whether a program is done with a device that it has closed


@dataclass(frozen=True, slots=True)
class _Need:
    """A device that needs its lease, and for what."""

    device: Device
    request: int | None  # number of the request that will use it; None if it is in use already
    facts: Mapping[str, str]  # for people
    want: Want
    vouched: bool  # the cluster manager has seen to it that no other node uses it

    @property
    def in_use(self) -> bool:
        return self.request is None


class Leases:
    """What this node holds. All methods run on the daemon's loop; those of one LUN wait for each other."""

    def __init__(
        self,
        client: LeaseClient,
        devices: Devices,
        uses: Uses,
        disks: DiskAccess,
        reservations: Reservations,
        tell: Callable[[Mapping[ResourceId, Held], Collection[ResourceId]], None] = lambda *_: None,
    ) -> None:
        """``tell`` hears of all that is held, and what of it has changed, before the guard's table does."""
        store, node = client.store, client.me.node
        self._client, self._store, self._devices, self._uses = client, store, devices, uses
        self._reservations, self._tell = reservations, tell
        self._held = Holdings()
        self._others = OthersLeases()
        self._turns = Turns(lambda: boot_ns())
        self._wake, self._giving = asyncio.Event(), dict[ResourceId, asyncio.Task[None]]()
        self._ended: set[ResourceId] | None = set()  # whose uses may have ended; None: of everything
        self._sharing = Sharing(self._held, devices, uses)
        # what is done with the disks themselves
        self._partitions = PartitionTables(devices, disks)
        self._freshness = Freshness(devices, uses, self._partitions, disks)
        self._vetoes = Vetoes(store, devices, uses, node, disks)
        self._vacancy = Vacancy(devices, uses, disks)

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

    def held(self) -> list[tuple[Lease, Hold]]:
        """Everything held now."""
        return [(held.lease, held.hold) for held in self._held.values()]

    def of(self, resource: ResourceId) -> Held | None:
        """The lease of exactly this resource."""
        return self._held.get(resource)

    def as_held(self, device: Device) -> Want:
        """The mode and the hand-over under which the device is leased now."""
        lease = next((self._held[r].lease for r in device.resources if r in self._held), None)
        return EXCLUSIVE if lease is None else Want(lease.mode, handover=lease.handover)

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
            self._publish()
            facts = live[0].lease.facts
            outcome = await self._turns.ask(self._store, claims, facts, asked_ns=asked_ns, left_s=RESTATE_S)
            if isinstance(outcome, Denied):
                return outcome
            for lease in outcome.leases:
                self._held.happened(lease.resource, lifecycle.Granted(lease.token, fresh=False, idle=False), lease)
            self._publish()
            return None

    def holds_part(self, disk: Device, number: int) -> bool:
        """True if the lease of this partition is here. It would cover a new partition of that number at once."""
        return any(ResourceId(r.lun, (*r.path, f"p{number}")) in self._held for r in disk.resources)

    def use_ended(self, dev: DevNum) -> None:
        """Something may have let go of a device: look soon whether its lease can go."""
        known = self._devices.known.get(dev)
        self._look_soon(known.device.resources if known is not None else None)

    def _look_soon(self, resources: Iterable[ResourceId] | None) -> None:
        """``None``: at everything."""
        if resources is None:
            self._ended = None
        elif self._ended is not None:
            self._ended.update(h for r in resources if (h := most_specific(self._held, r)) is not None)
        self._wake.set()

    async def acquire(
        self,
        device: Device,
        request: int,
        facts: Mapping[str, str],
        *,
        budget_s: float,
        want: Want = EXCLUSIVE,
        vouched: bool = False,
    ) -> Granted | Denied:
        """Take all that a use of ``device`` touches, or nothing, within ``budget_s`` seconds.

        A grant also is a permit for the request with this number: the lease stays until the use has begun and ended,
        or until the permit is forgotten. Never raises for the store's sake. Requests for one LUN queue up. If the store
        is silent, a request that has waited for as long as its budget is denied for the reason of the one before.

        ``vouched``: the cluster manager has seen to it that no other node uses the device.
        """
        return await self._take(_Need(device, request, facts, want, vouched), budget_s)

    async def take_in_use(self, device: Device, *, budget_s: float, vouched: bool = False) -> Denied | None:
        """Lease a device that was in use before anybody asked. The refusal, if any."""
        want, facts = await want_in_use(device), {"use": device.in_use or "open"}
        want = replace(want, handover=self.as_held(device).handover)
        outcome = await self._take(_Need(device, None, facts, want, vouched), budget_s)
        if isinstance(outcome, Denied):
            return outcome
        self._look_soon(device.resources)
        if device.in_use:
            self.mark_uncounted(device)
        return None

    async def _take(self, need: _Need, budget_s: float) -> Granted | Denied:
        wanted, want, asked_ns = frozenset(need.device.resources), need.want, boot_ns()
        for resource in self._sharing.left_over(wanted, want):
            with contextlib.suppress(EnforcerError, OSError, TimeoutError):
                await self._try_release(resource)
        ours = self._ours(wanted, need)
        if ours is not None:
            return ours
        async with self._turns.of(wanted):
            settled = self._ours(wanted, need) or self._sharing.in_the_way(need.device, want)
            if settled is not None:
                return settled
            await self._reservations.look(wanted, in_use=need.in_use)
            left_s = budget_s - (boot_ns() - asked_ns) / 1e9
            outcome = await self._ask_store(wanted, need, asked_ns=asked_ns, left_s=left_s)
            if isinstance(outcome, Denied):
                self._learn(outcome)
                return outcome
            return await self._granted(outcome, need, budget_s)

    async def _ask_store(
        self, wanted: frozenset[ResourceId], need: _Need, *, asked_ns: int, left_s: float
    ) -> Granted | Denied:
        if not need.vouched and (denied := self._client.may_not_ask({r.lun for r in wanted})):
            return denied
        facts = {**self._client.facts, **need.facts}
        claims = self._held.claims(need.device, need.want.mode, need.want.handover)
        return await self._turns.ask(self._store, claims, facts, asked_ns=asked_ns, left_s=left_s)

    async def _granted(self, outcome: Granted, need: _Need, budget_s: float) -> Granted | Denied:
        """The store has said yes. What has to be done with the disks before the first use; why it cannot begin."""
        want, actions, new = need.want, set[Action](), set[ResourceId]()
        late = self._sharing.in_the_way(need.device, want)
        for lease in outcome.leases:  # first of all: whatever happens next, what is ours is known to be ours
            before = self._held.get(lease.resource)
            new.update((lease.resource,) if before is None else ())
            alone = not late and self._sharing.converts(lease.resource, want)  # others wrote, and the caller waits
            # whoever comes must ask until the map has passed the check, also if the lease was live before
            anew = alone or (want.check is not None and before is not None and grows(before.lease, lease))
            idle = before is None or anew or self._idle(lease.resource, before)
            reserves = lease.guarantee is Guarantee.RESERVATION
            event = lifecycle.Granted(lease.token, outcome.fresh or anew, idle, reserves)
            actions.update(self._held.happened(lease.resource, event, lease))
        denied = forgetful(outcome) if Action.REFUSE in actions else late
        if denied:
            self._publish()
            return denied
        self._permit(outcome.leases, need)
        granted = {lease.resource for lease in outcome.leases}
        denied = await self._client.session.until_live(budget_s) or await self._reservations.take(
            outcome.leases, counted=want.counted
        )
        denied = denied or (await want.check() if want.check else None)
        denied = denied or await self._freshen(granted, want, in_use=need.in_use or want.handover is not None)
        self._publish()  # what was granted is ours, refused or not: its uses are counted for it, and it is promised
        if denied:
            if need.request is not None:
                self._held.refused(new)
                self.permit_over(need.request)
            self._look_soon(granted)
            return denied
        self._permit(outcome.leases, need)
        return outcome

    def _ours(self, wanted: frozenset[ResourceId], need: _Need) -> Granted | None:
        """What is live here already needs neither the store nor the LUN's turn: whoever gives it back looks for the
        permit in the same step of the loop in which the table says CLOSING."""
        held = [self._held[h] for h in (most_specific(self._held, r) for r in wanted) if h is not None]
        if not held or len(held) < len(wanted) or not all(covers(h.lease.mode, need.want.mode) for h in held):
            return None
        if not self._reach(need.device) or any(h.lease.handover != need.want.handover for h in held):
            return None
        asked = lifecycle.Asked(self._client.session.live())
        if any(Action.PERMIT not in step(h.life, asked)[1] for h in held):
            return None
        leases = tuple(h.lease for h in held)
        self._permit(leases, need)
        return Granted(max(lease.token for lease in leases), leases, False)

    def _permit(self, leases: tuple[Lease, ...], need: _Need) -> None:
        """Keep the leases until the use has begun. One that has begun already is found by its count."""
        for lease in leases:
            held = self._held[lease.resource]
            held.refused = False
            if need.facts.get("kind") == UseKind.DM_LOAD and self._held.note_maps(lease.resource, mapped=True):
                self._publish()
            if need.request is not None:
                held.permits[need.request] = boot_ns() + PERMIT_NS

    def permit_over(self, request: int) -> None:
        """The permitted use has begun (and is counted now) or has failed."""
        self._look_soon([r for r, held in self._held.items() if held.permits.pop(request, None) is not None])

    async def adopt(self) -> list[str]:
        """At start: take up what this node held before (same boot), drop what an earlier boot held.

        Returns sentences for the audit log. Raises StoreUnavailable, LeaseLost.
        """
        old = await self._store.forget_old_boots()
        ours = [lease for lease in await self._store.adopt() if _is_disk(lease.resource)]
        told = [f"{lease.resource} was held by an earlier boot of this node and is released" for lease in old]
        on_luns: dict[str, list[Lease]] = {}
        for lease in ours:
            on_luns.setdefault(lease.resource.lun, []).append(lease)
        async for leases in in_portions(on_luns.values()):
            told += self._take_up(leases)
        return told

    def _take_up(self, told: list[Lease]) -> list[str]:
        """All leases of one LUN, at once: a use counts for the narrowest of them. One that was given back since the
        store told of it may be another node's."""
        leases = [lease for lease in told if not self._held.outdated(lease)]
        new = [lease for lease in leases if lease.resource not in self._held]  # somebody may have asked meanwhile
        for lease in leases:
            self._held.happened(lease.resource, lifecycle.Adopted(lease.token, idle=True), lease)
        self._publish()
        for held in (self._held[lease.resource] for lease in leases):
            held.uncounted = held.readopted = True  # perhaps: what an earlier daemon knew of that is gone with it
        for resource in (lease.resource for lease in new):
            if any(self._uses.seems_used(dev) for dev in self._devices.counted_for(resource)):
                self._held.happened(resource, lifecycle.Freshened())  # it never was out of our hands
        self._publish()
        return [f"{lease.resource} is re-adopted with token {lease.token}" for lease in new]

    def covered(self, device: Device) -> bool:
        """True if everything that the device lies on is held here, and the store has not said otherwise."""
        held = [most_specific(self._held, r) for r in device.resources]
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
        self._publish()

    async def refresh(self, now: Telling | None = None) -> tuple[HeldLease, ...]:
        """Learn what others hold, for the guard table and for ``who``. Raises StoreUnavailable.

        ``now``: a look at the store that has just been taken.
        """
        now = now or self._store
        everything = await now.leases()
        stored, theirs = dict[ResourceId, int](), list[HeldLease]()
        async for known in in_portions(everything):
            if not _is_disk(known.lease.resource):
                continue
            if self._client.is_mine(known):
                stored[known.lease.resource] = known.lease.token
            else:
                theirs.append(known)
        for resource in stored.keys() ^ self._held.keys() | {
            r for r, held in self._held.items() if stored.get(r) != held.lease.token
        }:
            await self._reconcile(resource)
        turns = await now.last_grants()
        async for lun, before in self._others.replace(theirs, self._held):
            there = self._others.on(lun)
            self._vetoes.heard(lun, before, there)
            if _tokens(before) - _tokens(there):
                self._freshness.outdated({lun})
            if len(self._others.changed) >= PORTION:
                self._publish()
        self._freshness.outdated(self._freshness.had_by_others(turns, self._client.me.node))
        self._publish()
        return everything

    async def _reconcile(self, resource: ResourceId) -> None:
        """The store and we disagree about one resource of ours; the store is right, and the stricter side wins."""
        async with self._turns.of(frozenset({resource})):
            found = [
                k.lease
                for k in await self._store.leases(resource.lun)
                if self._client.is_mine(k) and k.lease.resource == resource
            ]
            held, lease = self._held.get(resource), found[0] if found else None
            if lease is not None and held is None:
                log.info("%s: a late grant is picked up, to be given back", resource)
            elif lease is None and held is not None and held.life.live:
                log.critical("%s: the store does not know our lease (token %d)", resource, held.lease.token)
            self._held.happened(resource, lifecycle.Stored(lease.token if lease else None), lease)
            self._publish()

    async def run(self) -> None:
        """Give back what is no longer used; runs until it is cancelled."""
        clock = asyncio.get_running_loop().time
        all_at = clock()  # an event may be lost, so everything is looked at again and again
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(all_at):
                    await self._wake.wait()
            self._wake.clear()
            ended, self._ended = self._ended, set()
            if ended is None or clock() >= all_at:
                ended, all_at = self._held.keys() | self._reservations.left_by_earlier_boots(), clock() + ALL_S
            async for resource in in_portions(ended - self._giving.keys()):
                if resource not in self._giving and not self._has_files(resource):
                    self._giving[resource] = asyncio.create_task(self._give_back(resource))

    def _has_files(self, resource: ResourceId) -> bool:
        """True if it is held, and programs or filesystems plainly have it open."""
        held, devices = self._held.get(resource), self._devices.counted_for(resource)
        if held is not None and held.for_one_process:
            return any(map(self._uses.permitted, devices))
        return held is not None and any(self._uses.of(dev)[0] for dev in devices)

    async def _give_back(self, resource: ResourceId) -> None:
        """A task for each: a disk that hangs delays no other."""
        try:
            self._maps_gone(resource)
            moment_ns = 0 if is_change(resource) else MOMENT_NS  # other nodes wait for it
            while self._uses.may_be_opened_again(self._devices.counted_for(resource), moment_ns):  # noqa: ASYNC110
                await asyncio.sleep(REOPENED_POLL_S)
            await self._try_release(resource)
        except EnforcerError as error:
            log.warning("%s cannot be given back yet: %s", resource, error)
        except Exception:
            log.exception("giving back %s failed; it is kept", resource)
        finally:
            self._giving.pop(resource, None)

    def _maps_gone(self, resource: ResourceId) -> None:
        """Until an unused disk is given back, a use of a volume must not come to stand on its lease, and keep that."""
        held = self._held.get(resource)
        if held is None or not (held.mapped or held.readopted) or held.permits or self._has_files(resource):
            return
        if self._held.note_maps(resource, mapped=False):
            self._publish()

    async def release_unused(self) -> None:
        """One pass over everything, now. Raises nothing."""
        for resource in list(self._held):
            with contextlib.suppress(EnforcerError, OSError, TimeoutError):
                await self._try_release(resource)

    async def _try_release(self, resource: ResourceId) -> None:
        held = self._held.get(resource)
        if held is None:
            await self._reservations.end_earlier(resource.lun, self._turns.of({resource}), self._held)
        if held is None or not (self._idle(resource, held) or self._only_in_flight(resource, held)):
            return
        async with self._turns.of(frozenset({resource})):
            if self._held.get(resource) is not held:
                return
            devices = self._devices.counted_for(resource)
            if not held.uncounted:
                held.uncounted = self._devices.used_uncounted(devices) or await self._part_strays(resource)
            if held.uncounted and not await self._counted_again(resource, held, devices):
                return
            left_over = self._uses.in_flight(devices)
            if left_over and not await self._uses.unopened(left_over):
                return
            if held.permits:
                return
            if Action.LOOK not in self._held.happened(resource, lifecycle.Unused()):
                return
            self._publish()
            devices = self._devices.counted_for(resource)  # a grant whose request was cancelled is not published yet
            looked = released = False
            try:
                if left_over and await self._uses.unopened(left_over):  # once more: nothing new passes now
                    self._uses.write_off(left_over)
                sure = self._idle(resource, held) and not self._devices.used_uncounted(devices)
                sure = sure and not await self._part_strays(resource)  # nobody writes a partition table now
                sure = sure and await self._vacancy.sure(resource, devices, self._held, wrote=not held.refused)
                unused = sure and self._idle(resource, held)
                looked = True
                if Action.RELEASE not in self._held.happened(resource, lifecycle.Looked(unused)):
                    return
                try:
                    await self._reservations.give_up(held.lease)
                    await self._store.release(frozenset({resource}), held.lease.token)
                except LeaseLost as lost:
                    log.info("%s: given back already: %s", resource, lost)
                released = True
            finally:
                if released:
                    self._held.happened(resource, lifecycle.Released())
                    if not resource.path:  # partitions may have got other sizes under it
                        self._devices.unsettled.update(d.dev for d in self._devices.on_lun(resource.lun) if d.start)
                elif not looked:
                    self._held.happened(resource, lifecycle.Looked(unused=False))
                # sent without an answer: perhaps it is another node's by now. CLOSING until the store has said
                self._publish()

    def _only_in_flight(self, resource: ResourceId, held: Held) -> bool:
        """True every few seconds at most: nothing is open, but an open seems to be under way that never ends."""
        if held.permits or boot_ns() - held.left_over_ns < LEFT_OVER_NS:
            return False
        if not self._uses.in_flight(self._devices.counted_for(resource)):
            return False
        held.left_over_ns = boot_ns()
        return True

    def _idle(self, resource: ResourceId, held: Held) -> bool:
        now = boot_ns()
        for request, until_ns in list(held.permits.items()):
            if until_ns < now:
                del held.permits[request]
        if held.permits or (held.readopted and self._vacancy.lost_in_use()):  # perhaps for that
            return False
        # Who waits for such a lease may wait for it to go, and then has a permit until its file counts as permitted.
        used = self._uses.seems_used if held.for_one_process else self._uses.busy
        return not any(map(used, self._devices.counted_for(resource)))

    async def _part_strays(self, resource: ResourceId) -> bool:
        """True if a part of it is held here, too, and lies elsewhere than its lease says. That uses the whole."""
        trouble = await self._partitions.strayed(resource, self._held.on(resource.lun))
        if trouble:
            log.info("%s is kept: %s", resource, trouble)
        return bool(trouble)

    async def _counted_again(self, resource: ResourceId, held: Held, devices: list[DevNum]) -> bool:
        """True once a use that the kernel did not count has ended; looked for every few seconds."""
        if boot_ns() - held.looked_ns < RESCAN_USES_NS:
            return False
        held.looked_ns = boot_ns()
        strays = await self._partitions.strayed(resource, self._held.on(resource.lun))
        held.uncounted = bool(strays) or await self._vacancy.used_uncounted(devices)
        return not held.uncounted

    async def _freshen(self, granted: set[ResourceId], want: Want, *, in_use: bool) -> Denied | None:
        """The last writer of what was out of our hands may have been another node. Why it cannot be used yet."""
        self._vetoes.granted(granted, self._others.on)
        for resource in (r for r in granted if r.path[-1:] == (CHANGE,)):  # nothing is read or written under it
            self._held.happened(resource, lifecycle.Freshened())
        stale = {r for r in granted if self._held[r].stale}
        luns = {r.lun for r in stale}
        touched = {r.lun for lun in luns for device in self._devices.on_lun(lun) for r in device.resources}
        near = {r: self._held[r] for r in self._held.on(*touched)}
        ours = {r for r, held in near.items() if held.hold is Hold.LIVE and not held.stale}
        # what is in use here already has marks of our own, and a refusal would prevent nothing
        look = self._vetoes.look(stale if not in_use else ())
        marks = list[object]()
        for number, lun in enumerate(luns, 1):  # the marks are looked at when nothing is cached any more
            more = look.questions if number == len(luns) else ()
            trouble, marks = await self._freshness.renew(lun, granted, ours, more)
            if trouble:
                return Denied(Standing.UNKNOWN, trouble, remedy="end what has the device open, then try again")
        shared = want.mode is Mode.CW
        denied = await self._vetoes.against(stale, look, marks, shared=shared) if stale and not in_use else None
        for resource in () if denied else stale:
            self._held.happened(resource, lifecycle.Freshened())
        return denied

    def _learn(self, denied: Denied) -> None:
        if denied.standing is Standing.ELSEWHERE:
            self._others.learn(denied.blocking)
            self._publish()

    def _publish(self) -> None:
        """What has changed goes to the revoker first, and then to the guard. Raises OSError: it is told next time."""
        held, changed = self._held, self._held.changed
        self._tell(held, changed)
        luns = self._others.changed | {r.lun for r in changed}
        # what we were granted is newer than what we had read of others
        mine = Resources(held.on(*(lun for lun in luns if self._others.on(lun))))
        others = {lun: [r for r in self._others.on(lun) if not mine.meet(r)] for lun in luns}
        self._devices.set_grips({r: held[r].grip if r in held else None for r in changed}, others)
        held.changed, self._others.changed = set(), set()


def _is_disk(resource: ResourceId) -> bool:
    """Names belong to ``named_leases.py``, wishes to ``volumes/wishes.py``."""
    return not is_name(resource.lun) and resource.lun != WISHES


def _tokens(held: OnLun) -> set[int]:
    return {each.lease.token for each in held.values()}
