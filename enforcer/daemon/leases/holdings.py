# SPDX-License-Identifier: GPL-2.0-or-later
"""The leases that this node holds, each with its state from ``model/lifecycle.py``.

Events go in, and actions come out. Nothing else changes the state of a lease, so the model explores every state that it
can reach.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field, replace
from itertools import chain

from enforcer.daemon.devices.guard.guard_leases import GuardLease, GuardLeaseState, covers_extents, most_specific
from enforcer.model.disks.extents import union, within
from enforcer.model.disks.pools import Pool, is_pool, pools_in
from enforcer.model.disks.resource import Device, Mode, ResourceId, UseKind
from enforcer.model.disks.volumes import is_change, is_volume
from enforcer.model.kept import KeptReason
from enforcer.model.lease import SELF_FENCING, Claim, Denied, Granted, Handover, Lease, LeaseStatus
from enforcer.model.lifecycle import Event, LeaseAction, LeaseState, Phase, StoreRead, allows_waiver, step
from enforcer.util.clock import boot_ns
from enforcer.util.index import GroupIndex


@dataclass(slots=True)
class OwnLease:
    """One lease of this node, and what the daemon knows of its use."""

    lease: Lease
    state: LeaseState
    permits: dict[int, int] = field(default_factory=dict)  # number of the request -> boot clock ns when it is forgotten
    uncounted: bool = False  # in use before the kernel began to count
    readopted: bool = False  # what it was used for is inferred from what is in use now
    refused: bool = False  # whoever it was granted for was not permitted, so he has written nothing
    scanned_ns: int = 0  # for uses that were not counted
    left_over_ns: int = 0  # for counts without a use
    mapped: bool | None = None  # maps may have taken the device under it; None: its facts say what it is for
    unconfirmed: bool = False  # ``lease`` has stricter terms than the store has confirmed
    kept: KeptReason | None = None  # why the last try to release it has failed, although nothing seemed to use it
    forfeit: bool = False  # this node has learned of its fencing or eviction, so another node may take the lease
    after_handover: bool = False  # blocks may still be cached from a time in which another node could write too
    release_sent: bool = False  # the store was asked to release it, and it has not been live since
    _granted_ns: int = field(default=0, init=False, compare=False)

    @property
    def for_one_process(self) -> bool:
        """True if the daemon judges every open, and keeps its permit while that process is at work."""
        return self.lease.handover is not None or is_change(self.lease.resource)

    @property
    def guard_state(self) -> GuardLeaseState:
        """The lease's phase in the guard table: live or closing."""
        return GuardLeaseState.LIVE if self.state.live else GuardLeaseState.CLOSING

    @property
    def guard_lease(self) -> GuardLease:
        """The lease's state for the guard table."""
        lease = self.lease
        raw = lease.facts.get("kind") == UseKind.WRITE_OPEN if self.mapped is None else not self.mapped
        shared = lease.mode is Mode.CW or self.for_one_process
        waiver = allows_waiver(lease.mode, lease.guarantee) and not self.for_one_process and not self.forfeit
        return GuardLease(
            self.guard_state, lease.token, self.unusable, shared, lease.extents, raw, lease.mode is Mode.PR, waiver
        )

    @property
    def unusable(self) -> bool:
        """True if another node may have written since, so that cached blocks must go before a use."""
        return self.state.unusable


class Holdings(dict[ResourceId, OwnLease]):
    """All leases that this node holds, by resource. Only :meth:`apply_event` writes to it."""

    def __init__(self) -> None:
        super().__init__()
        self.changed: set[ResourceId] = set()  # until that is published
        self.changed_for_queue: set[ResourceId] = set()  # changed, until the queue of releases has been notified
        self.terms_changes = 0  # how often the store has reported other extents, or another hand-over, for what is held
        self.on_terms_changed: Callable[[], None] = lambda: None
        self.pools: set[ResourceId] = set()  # of all that is held
        self._inside = GroupIndex[ResourceId, ResourceId]()  # a resource -> what is held of it
        self._by_pool = GroupIndex[ResourceId, ResourceId]()  # the members of each pool
        self._highest_tokens: dict[ResourceId, int] = {}  # token ever seen, held or not

    def apply_event(self, resource: ResourceId, event: Event, lease: Lease | None = None) -> tuple[LeaseAction, ...]:
        """Apply a lifecycle event to a lease, and return the actions that are due.

        ``lease``: as the store reported it with the event.
        """
        held = self.get(resource)
        state, actions = step(held.state if held else LeaseState(highest=self._highest_tokens.get(resource, 0)), event)
        is_new_grant = held is None or state.token != held.state.token or (state.unusable and not held.unusable)
        self._highest_tokens[resource] = state.highest
        self.changed_for_queue.add(resource)
        self.changed.add(resource)
        if state.phase is Phase.FREE:
            self.pop(resource, None)
            self._inside.drop(resource)
            self.pools.discard(resource)
        elif held is not None:
            held.state = state
            held.release_sent &= not state.live
            if lease is not None:
                fresh = LeaseAction.MAKE_USABLE in actions
                if (held.lease.extents, held.lease.handover) != (lease.extents, lease.handover):
                    self.terms_changes += 1
                    self.on_terms_changed()
                held.after_handover |= held.lease.handover is not None and lease.handover is None
                # sectors that were granted too late for their request: no map was compared for them
                held.unconfirmed = isinstance(event, StoreRead) and has_grown(held.lease, lease)
                lease = replace(lease, extents=held.lease.extents) if held.unconfirmed else lease
                held.lease = replace(lease, mode=effective_mode(held.lease.mode, lease.mode, fresh=fresh))
        elif lease is not None:
            self[resource] = OwnLease(lease, state)
            self._inside.put(resource, resource.with_ancestors())
            self.pools.update([resource] if is_pool(resource.lun) else [])
        if is_new_grant and resource in self:
            self[resource]._granted_ns = boot_ns()
        facts = self[resource].lease.facts if resource in self and not is_pool(resource.lun) else {}
        self._by_pool.put(resource, (pool.resource for pool in pools_in(facts)))
        return actions

    def members_of(self, pool: ResourceId) -> tuple[ResourceId, ...]:
        """List the leases that were granted together with that of a pool."""
        return self._by_pool.items_in(pool)

    def pools_of(self, resources: Iterable[ResourceId]) -> list[Pool]:
        """List the held pools that these are members of. A new grant must name them again."""
        named = (pool for r in resources if r in self for pool in pools_in(self[r].lease.facts))
        return [pool for pool in named if pool.resource in self]

    def covers_extents(self, device: Device) -> bool:
        """Return True if the leases that cover the device by name also cover its sectors."""
        for resource, extents in device.extents:
            held = most_specific(self, resource)
            if held is None or (held == resource and self[held].lease.extents == extents):
                continue
            if not covers_extents(held, self[held].guard_lease, resource, extents):
                return False
        return True

    def has_pools(self, device: Device, pools: Collection[Pool]) -> bool:
        """Return True if the leases of these pools are live here, and were granted with the device's."""
        return all(self.is_member(resource, pool) for resource in device.resources for pool in pools)

    def is_member(self, resource: ResourceId, pool: Pool) -> bool:
        """Return True if the pool's lease is live, and promises self-fencing only if this member's does."""
        if pool not in self.pools_of([resource]):
            return False
        whole = self[pool.resource]
        kept = whole.lease.guarantee not in SELF_FENCING or self[resource].lease.guarantee in SELF_FENCING
        return whole.state.live and kept

    def is_outdated(self, stored: Lease) -> bool:
        """Return True if a lease that the store listed has been released since, whatever came after."""
        held = self.get(stored.resource)
        if held is None:
            return stored.token <= self._highest_tokens.get(stored.resource, 0)
        return stored.token < held.state.token

    def on_luns(self, *luns: str) -> tuple[ResourceId, ...]:
        """List the held resources of these LUNs."""
        return tuple(chain.from_iterable(self._inside.items_in(ResourceId(lun)) for lun in luns))

    def overlapping(self, resource: ResourceId) -> list[ResourceId]:
        """List the leases that lie in a resource, or that it lies in.

        The other leases of its LUN are not visited.
        """
        return [*(whole for whole in resource.with_ancestors()[:-1] if whole in self), *self._inside.items_in(resource)]

    def tighten(self, claim: Claim) -> None:
        """Apply the restrictions of terms that are about to be sent to the store.

        They hold at once, because the store's answer may get lost.
        """
        held = self[claim.resource]
        extents = claim.extents if within(claim.extents, held.lease.extents) else held.lease.extents
        held.lease = replace(held.lease, extents=extents, handover=claim.handover or held.lease.handover)
        held.unconfirmed = True
        self.changed.add(claim.resource)
        self.changed_for_queue.add(claim.resource)

    def claims(self, device: Device, mode: Mode, handover: Handover | None) -> frozenset[Claim]:
        """Return the claims that a use of the device sends to the store.

        The lease of a volume keeps the sectors that it has.
        """
        found, wanted = set[Claim](), dict(device.extents)
        for resource in device.resources:
            extents = wanted.get(resource, ())
            if extents and is_volume(resource) and resource in self:
                before = self[resource].lease.extents
                extents = union(extents, before) if before else ()
            found.add(Claim(resource, mode, extents, handover))
        return frozenset(found)

    def set_mapped(self, resource: ResourceId, *, mapped: bool) -> bool:
        """Record that a table was permitted under this lease, or that no map is left.

        Returns True if the guard's table must be updated.
        """
        held = self[resource]
        before, held.mapped = held.guard_lease, mapped
        if held.guard_lease != before:
            self.changed.add(resource)
        return held.guard_lease != before

    def forfeit(self, resources: Iterable[ResourceId]) -> None:
        """Record that another node may take these leases now. That ends their waiver."""
        for resource in resources:
            if resource in self and not self[resource].forfeit:
                self[resource].forfeit = True
                self.changed.add(resource)

    def mark_refused(self, granted: Iterable[ResourceId]) -> None:
        """Record that these new leases were granted for a caller that is not permitted to use them."""
        for resource in granted:
            self[resource].refused = True


@dataclass(frozen=True, slots=True)
class UnbrokenLeases:
    """The resources whose leases are live here, and have been held without a break."""

    holdings: Holdings

    def __contains__(self, resource: object) -> bool:
        held = self.holdings.get(resource) if isinstance(resource, ResourceId) else None
        return held is not None and held.guard_state is GuardLeaseState.LIVE and not held.unusable


def granted_ns(held: OwnLease) -> int:
    """Return the boot clock at which this daemon learnt of the lease's last grant."""
    return held._granted_ns


def has_grown(before: Lease, after: Lease) -> bool:
    """Return True if the lease of a volume has gained sectors, and has lost none."""
    named = is_volume(before.resource) and bool(before.extents)
    return named and before.extents != after.extents and within(before.extents, after.extents)


def effective_mode(before: Mode, stored: Mode, *, fresh: bool) -> Mode:
    """Return the mode that a held lease covers, now that the store has it in mode ``stored``.

    A shared lease stays shared until its cached blocks are dropped (``fresh``), because other nodes have written. A
    write to the store that was carried out late, or too late for its caller, drops none.
    """
    return before if before is not Mode.EX and not fresh else stored


def deny_stale_token(outcome: Granted) -> Denied:
    """Return the refusal for a grant whose token is lower than one that was seen before."""
    return Denied(
        LeaseStatus.UNKNOWN,
        f"the lease store gave token {outcome.token} after a higher one: it forgot what it had granted",
        remedy="make sure that no other node uses it, then restart enforcerd",
    )
