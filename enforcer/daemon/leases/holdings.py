# SPDX-License-Identifier: GPL-2.0-or-later
"""What this node holds, resource by resource, as ``model/lifecycle.py`` sees it: what happened goes in here, what is to
be done comes out. Nothing else changes the state of a lease, so what the model explores is all that it can become."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field, replace
from itertools import chain

from enforcer.daemon.devices.guard.grips import Grip, Hold, most_specific, reaches
from enforcer.model.disks.extents import union, within
from enforcer.model.disks.pools import Pool, is_pool, pools_in
from enforcer.model.disks.resource import Device, Mode, ResourceId, UseKind
from enforcer.model.disks.volumes import is_change, is_volume
from enforcer.model.kept import Kept
from enforcer.model.lease import SELF_FENCING, Claim, Denied, Granted, Handover, Lease, Standing
from enforcer.model.lifecycle import Action, Event, Phase, State, Stored, allows_waiver, step
from enforcer.util.clock import boot_ns
from enforcer.util.index import Index


@dataclass(slots=True)
class Held:
    """One lease, and what the daemon knows of its use."""

    lease: Lease
    life: State
    permits: dict[int, int] = field(default_factory=dict)  # number of the request -> boot clock ns when it is forgotten
    uncounted: bool = False  # in use before the kernel began to count
    readopted: bool = False  # what it was used for is told by what is in use now
    refused: bool = False  # whoever it was granted for was not permitted, so he has written nothing
    looked_ns: int = 0  # for uses that were not counted
    left_over_ns: int = 0  # for counts without a use
    mapped: bool | None = None  # maps may have taken the device under it; None: its facts say what it is for
    unsaid: bool = False  # ``lease`` has stricter terms than the store has confirmed
    kept: Kept | None = None  # why the last try to give it back has failed, although nothing seemed to use it
    forfeit: bool = False  # this node has heard of its fencing or eviction, so another node may take the lease
    after_handover: bool = False  # blocks may still be cached from a time in which another node could write too
    release_sent: bool = False  # the store was told to release it, and it has not been live since
    _granted_ns: int = field(default=0, init=False, compare=False)

    @property
    def for_one_process(self) -> bool:
        """True if the daemon judges every open, and keeps its permit while that process is at work."""
        return self.lease.handover is not None or is_change(self.lease.resource)

    @property
    def hold(self) -> Hold:
        """For the guard table."""
        return Hold.LIVE if self.life.live else Hold.CLOSING

    @property
    def grip(self) -> Grip:
        """All that the guard table needs."""
        lease = self.lease
        raw = lease.facts.get("kind") == UseKind.WRITE_OPEN if self.mapped is None else not self.mapped
        shared = lease.mode is Mode.CW or self.for_one_process
        waiver = allows_waiver(lease.mode, lease.guarantee) and not self.for_one_process and not self.forfeit
        return Grip(self.hold, lease.token, self.stale, shared, lease.extents, raw, lease.mode is Mode.PR, waiver)

    @property
    def stale(self) -> bool:
        """Another node may have written since: cached blocks must go before it is used."""
        return self.life.stale


class Holdings(dict[ResourceId, Held]):
    """Everything held now; written by :meth:`happened` alone."""

    def __init__(self) -> None:
        super().__init__()
        self.changed: set[ResourceId] = set()  # until that is published
        self.unranked: set[ResourceId] = set()  # changed, until the queue of releases has heard of it
        self.restated = 0  # how often the store has told of other extents, or another hand-over, for what is held
        self.on_restated: Callable[[], None] = lambda: None
        self.pools: set[ResourceId] = set()  # of all that is held
        self._inside = Index[ResourceId, ResourceId]()  # a resource -> what is held of it
        self._by_pool = Index[ResourceId, ResourceId]()  # the members of each pool
        self._highest: dict[ResourceId, int] = {}  # token ever seen, held or not

    def happened(self, resource: ResourceId, event: Event, lease: Lease | None = None) -> tuple[Action, ...]:
        """Take note of an event; what has to be done now. ``lease``: as the store told it with the event."""
        held = self.get(resource)
        life, actions = step(held.life if held else State(highest=self._highest.get(resource, 0)), event)
        anew = held is None or life.token != held.life.token or (life.stale and not held.stale)
        self._highest[resource] = life.highest
        self.unranked.add(resource)
        self.changed.add(resource)
        if life.phase is Phase.FREE:
            self.pop(resource, None)
            self._inside.drop(resource)
            self.pools.discard(resource)
        elif held is not None:
            held.life = life
            held.release_sent &= not life.live
            if lease is not None:
                fresh = Action.FRESHEN in actions
                if (held.lease.extents, held.lease.handover) != (lease.extents, lease.handover):
                    self.restated += 1
                    self.on_restated()
                held.after_handover |= held.lease.handover is not None and lease.handover is None
                # sectors that were granted too late for their request: no map was compared for them
                held.unsaid = isinstance(event, Stored) and grows(held.lease, lease)
                lease = replace(lease, extents=held.lease.extents) if held.unsaid else lease
                held.lease = replace(lease, mode=mode_known(held.lease.mode, lease.mode, fresh=fresh))
        elif lease is not None:
            self[resource] = Held(lease, life)
            self._inside.put(resource, resource.wholes())
            self.pools.update([resource] if is_pool(resource.lun) else [])
        if anew and resource in self:
            self[resource]._granted_ns = boot_ns()
        facts = self[resource].lease.facts if resource in self and not is_pool(resource.lun) else {}
        self._by_pool.put(resource, (pool.resource for pool in pools_in(facts)))
        return actions

    def members_of(self, pool: ResourceId) -> tuple[ResourceId, ...]:
        """List the leases that were granted together with that of a pool."""
        return self._by_pool.of(pool)

    def pools_of(self, resources: Iterable[ResourceId]) -> list[Pool]:
        """List the held pools that these are members of. A new grant must name them again."""
        named = (pool for r in resources if r in self for pool in pools_in(self[r].lease.facts))
        return [pool for pool in named if pool.resource in self]

    def reach(self, device: Device) -> bool:
        """True if the leases that cover the device by name also cover its sectors."""
        for resource, there in device.extents:
            held = most_specific(self, resource)
            if held is None or (held == resource and self[held].lease.extents == there):
                continue
            if not reaches(held, self[held].grip, resource, there):
                return False
        return True

    def has_pools(self, device: Device, pools: Collection[Pool]) -> bool:
        """Tell whether the leases of these pools are live here, and were granted together with the device's."""
        return all(self.is_member(resource, pool) for resource in device.resources for pool in pools)

    def is_member(self, resource: ResourceId, pool: Pool) -> bool:
        """Tell whether the lease of a pool is live, and promises no silence that this member's does not."""
        if pool not in self.pools_of([resource]):
            return False
        whole = self[pool.resource]
        kept = whole.lease.guarantee not in SELF_FENCING or self[resource].lease.guarantee in SELF_FENCING
        return whole.life.live and kept

    def outdated(self, told: Lease) -> bool:
        """True if a lease that the store told of has been given back since, whatever came after that."""
        held = self.get(told.resource)
        if held is None:
            return told.token <= self._highest.get(told.resource, 0)
        return told.token < held.life.token

    def on(self, *luns: str) -> tuple[ResourceId, ...]:
        """What is held of these LUNs."""
        return tuple(chain.from_iterable(self._inside.of(ResourceId(lun)) for lun in luns))

    def meeting(self, resource: ResourceId) -> list[ResourceId]:
        """The leases that lie in a resource, or that it lies in. The others of its LUN are not looked at."""
        return [*(whole for whole in resource.wholes()[:-1] if whole in self), *self._inside.of(resource)]

    def tighten(self, claim: Claim) -> None:
        """The store is about to get these terms. What they forbid is forbidden at once, for its answer may get lost."""
        held = self[claim.resource]
        extents = claim.extents if within(claim.extents, held.lease.extents) else held.lease.extents
        held.lease = replace(held.lease, extents=extents, handover=claim.handover or held.lease.handover)
        held.unsaid = True
        self.changed.add(claim.resource)
        self.unranked.add(claim.resource)

    def claims(self, device: Device, mode: Mode, handover: Handover | None) -> frozenset[Claim]:
        """What a use of the device asks of the store. The lease of a volume keeps the sectors that it has."""
        found, wanted = set[Claim](), dict(device.extents)
        for resource in device.resources:
            extents = wanted.get(resource, ())
            if extents and is_volume(resource) and resource in self:
                before = self[resource].lease.extents
                extents = union(extents, before) if before else ()
            found.add(Claim(resource, mode, extents, handover))
        return frozenset(found)

    def note_maps(self, resource: ResourceId, *, mapped: bool) -> bool:
        """A table was permitted under this lease, or no map is left. True if the guard's table must learn that."""
        held = self[resource]
        before, held.mapped = held.grip, mapped
        if held.grip != before:
            self.changed.add(resource)
        return held.grip != before

    def forfeit(self, resources: Iterable[ResourceId]) -> None:
        """Note that another node may take these leases now. That ends their waiver."""
        for resource in resources:
            if resource in self and not self[resource].forfeit:
                self[resource].forfeit = True
                self.changed.add(resource)

    def refused(self, granted: Iterable[ResourceId]) -> None:
        """These were granted anew for somebody who is not permitted to use them."""
        for resource in granted:
            self[resource].refused = True


@dataclass(frozen=True, slots=True)
class Unbroken:
    """Contains the resources whose leases are live here, and have not been out of this node's hands."""

    holdings: Holdings

    def __contains__(self, resource: object) -> bool:
        held = self.holdings.get(resource) if isinstance(resource, ResourceId) else None
        return held is not None and held.hold is Hold.LIVE and not held.stale


def granted_ns(held: Held) -> int:
    """Return the boot clock at which this daemon learnt of the lease's last grant."""
    return held._granted_ns


def grows(before: Lease, after: Lease) -> bool:
    """True if the lease of a volume has got more sectors, and has lost none."""
    named = is_volume(before.resource) and bool(before.extents)
    return named and before.extents != after.extents and within(before.extents, after.extents)


def mode_known(before: Mode, stored: Mode, *, fresh: bool) -> Mode:
    """What a lease that is held here covers, now that the store has it in this mode.

    What was shared stays so until its cached blocks go (``fresh``), because other nodes have written. A write to the
    store that was carried out late, or too late for who asked, drops none.
    """
    return before if before is not Mode.EX and not fresh else stored


def forgetful(outcome: Granted) -> Denied:
    """The answer to a grant whose token is lower than one that was seen before."""
    return Denied(
        Standing.UNKNOWN,
        f"the lease store gave token {outcome.token} after a higher one: it forgot what it had granted",
        remedy="make sure that no other node uses it, then restart enforcerd",
    )
