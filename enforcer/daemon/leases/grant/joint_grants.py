# SPDX-License-Identifier: GPL-2.0-or-later
"""The first uses of volumes that wait for the turn of the same disks. Whoever gets it asks the store for all of them.

Nothing is leased that nobody has asked for. A use that gets no answer this way asks by itself when its turn comes.
"""

from __future__ import annotations

import contextlib
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice

from enforcer.daemon.leases.grant.disk_checks import DisksSeen
from enforcer.daemon.leases.grant.lease_need import Need
from enforcer.daemon.leases.holdings import Holdings
from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import around, is_volume
from enforcer.model.lease import Claim, Denied, Granted, HeldLease
from enforcer.stores.claims import excludes

MOST_LEASES = 40  # of one grant; with the records that go for them, etcd takes them in one transaction


@dataclass(eq=False, slots=True)
class Waiter:
    """One use on its way to a lease. Another one that has the turn may fill in the rest."""

    need: Need
    refusal: Denied | None = None  # of the store
    grant: Granted | None = None  # its leases are entered, and its disks reserved
    new: frozenset[ResourceId] = frozenset()  # of those leases, the ones that this node did not hold before
    below: DisksSeen | None = None  # the disks below its volume, after that grant


class Waiters:
    """All methods run on the daemon's loop."""

    def __init__(self, held: Holdings) -> None:
        self._held = held
        self._lines: dict[Hashable, dict[Waiter, None]] = {}

    @contextlib.contextmanager
    def waiting(self, waiter: Waiter) -> Iterator[None]:
        """Let a use be served by those before it. It must have the turn of its own volume."""
        terms = _terms(waiter.need)
        self._lines.setdefault(terms, {})[waiter] = None
        try:
            yield
        finally:
            del self._lines[terms][waiter]
            if not self._lines[terms]:
                del self._lines[terms]

    def is_first_use(self, need: Need) -> bool:
        """Tell whether a caller wants only volumes, of which nothing is leased here."""
        resources, want = need.device.resources, need.want
        is_special = need.in_use or need.ties or need.pools or want.handover or want.read_under
        return not is_special and all(map(is_volume, resources)) and not any(map(self._held.meeting, resources))

    def behind(self, first: Waiter) -> list[Waiter]:
        """List the uses that can share the grant of this one."""
        if not self.is_first_use(first.need):
            return []
        line = self._lines.get(_terms(first.need), ())
        unserved = (each for each in line if not (each.grant or each.refusal) and self.is_first_use(each.need))
        return list(islice(unserved, max(0, MOST_LEASES // len(first.need.device.resources) - 1)))

    def still_there(self, some: Iterable[Waiter]) -> list[Waiter]:
        """Leave out those whose callers have gone."""
        return [each for each in some if each in self._lines.get(_terms(each.need), ())]


def in_the_way(blocking: Iterable[HeldLease], claims: Iterable[Claim]) -> tuple[HeldLease, ...]:
    """Select from the refusal of a joint set the leases that refuse one use."""
    claims = tuple(claims)
    return tuple(x for x in blocking if any(x.lease.resource == y.resource or excludes(x.lease, y) for y in claims))


def part_for(need: Need, outcome: Granted) -> Granted:
    """Select from a joint grant what one use has asked for."""
    wanted = need.resources
    leases = tuple(lease for lease in outcome.leases if lease.resource in wanted)
    cleans = tuple(record for record in outcome.clean_before if record.resource in wanted)
    return Granted(max(lease.token for lease in leases), leases, outcome.fresh, cleans)


def _terms(need: Need) -> Hashable:
    """Name all that the steps before a grant and the store decide once for a set."""
    return frozenset(map(around, need.device.resources)), need.want.mode, need.vouched, need.takes_over
