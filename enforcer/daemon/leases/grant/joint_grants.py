# SPDX-License-Identifier: GPL-2.0-or-later
"""Joint grants for the first uses of volumes that wait for the lock of the same disks.

The use that gets the lock asks the store for all of them. Nothing is leased that no caller has requested. A use that
gets no answer this way asks by itself when it gets the lock.
"""

from __future__ import annotations

import contextlib
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice

from enforcer.daemon.leases.grant.disk_checks import GrantCheckResult
from enforcer.daemon.leases.grant.lease_need import LeaseNeed
from enforcer.daemon.leases.holdings import Holdings
from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import is_volume, parent_resource
from enforcer.model.lease import Claim, Denied, Granted, HeldLease
from enforcer.stores.exclusion import excludes

MAX_LEASES = 40  # of one grant; with the records that go for them, etcd takes them in one transaction


@dataclass(eq=False, slots=True)
class GrantWaiter:
    """One use that waits for a lease. Another use that holds the lock may fill in the result."""

    need: LeaseNeed
    refusal: Denied | None = None  # of the store
    grant: Granted | None = None  # its leases are entered, and its disks reserved
    new: frozenset[ResourceId] = frozenset()  # of those leases, the ones that this node did not hold before
    below: GrantCheckResult | None = None  # the disks below its volume, after that grant


class GrantWaiters:
    """Queues of the uses that may share a grant. All methods run on the daemon's loop."""

    def __init__(self, held: Holdings) -> None:
        self._held = held
        self._queues: dict[Hashable, dict[GrantWaiter, None]] = {}

    @contextlib.contextmanager
    def waiting(self, waiter: GrantWaiter) -> Iterator[None]:
        """Queue a use, so that those before it can serve it. It must hold the lock of its own volume."""
        key = _queue_key(waiter.need)
        self._queues.setdefault(key, {})[waiter] = None
        try:
            yield
        finally:
            del self._queues[key][waiter]
            if not self._queues[key]:
                del self._queues[key]

    def is_first_use(self, need: LeaseNeed) -> bool:
        """Return True if a caller wants only volumes, of which nothing is leased here."""
        resources, lease_terms = need.device.resources, need.terms
        is_special = (
            need.in_use or need.only_adds_pools or need.pools or lease_terms.handover or lease_terms.reader_token
        )
        return not is_special and all(map(is_volume, resources)) and not any(map(self._held.overlapping, resources))

    def joiners(self, first: GrantWaiter) -> list[GrantWaiter]:
        """List the uses that can share the grant of this one."""
        if not self.is_first_use(first.need):
            return []
        queue = self._queues.get(_queue_key(first.need), ())
        unserved = (each for each in queue if not (each.grant or each.refusal) and self.is_first_use(each.need))
        return list(islice(unserved, max(0, MAX_LEASES // len(first.need.device.resources) - 1)))

    def still_waiting(self, waiters: Iterable[GrantWaiter]) -> list[GrantWaiter]:
        """Leave out those whose callers have gone."""
        return [each for each in waiters if each in self._queues.get(_queue_key(each.need), ())]


def blocking_for(blocking: Iterable[HeldLease], claims: Iterable[Claim]) -> tuple[HeldLease, ...]:
    """Select from the refusal of a joint set the leases that refuse one use."""
    claims = tuple(claims)
    return tuple(x for x in blocking if any(x.lease.resource == y.resource or excludes(x.lease, y) for y in claims))


def grant_part_for(need: LeaseNeed, outcome: Granted) -> Granted:
    """Select from a joint grant what one use has asked for."""
    wanted = need.resources
    leases = tuple(lease for lease in outcome.leases if lease.resource in wanted)
    cleans = tuple(record for record in outcome.clean_before if record.resource in wanted)
    return Granted(max(lease.token for lease in leases), leases, outcome.fresh, cleans)


def _queue_key(need: LeaseNeed) -> Hashable:
    """Return a key of all that the steps before a grant, and the store, decide once for a set."""
    return frozenset(map(parent_resource, need.device.resources)), need.terms.mode, need.vouched, need.takes_over
