# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the leases that promise no takeover, although a new lease of the same disks would.

A lease keeps the guarantee of its grant. So it has none if it was granted in mode audit, or before [lost] was set.
"""

from __future__ import annotations

from collections.abc import Iterable

from enforcer.model.lease import Guarantee, Lease
from enforcer.model.pools import is_pool
from enforcer.model.resource import Mode, ResourceId
from enforcer.model.volumes import is_change
from enforcer.workflow.disks.grips import Hold
from enforcer.workflow.leasing.promises import Promises
from enforcer.workflow.reservations.lease_reservations import Reservations


def unpromised(
    held: Iterable[tuple[Lease, Hold]], promises: Promises, reservations: Reservations
) -> dict[ResourceId, Guarantee]:
    """Map each such resource to the guarantee that its next lease would have."""
    grants: dict[int, list[Lease]] = {}  # by token, because the weakest disk of a grant decides for all
    for lease, hold in held:
        writes = hold is Hold.LIVE and lease.mode is not Mode.PR
        is_use = not is_pool(lease.resource.lun) and not is_change(lease.resource)
        if writes and is_use and lease.guarantee is Guarantee.NONE:
            grants.setdefault(lease.token, []).append(lease)
    luns = {token: frozenset(lease.resource.lun for lease in leases) for token, leases in grants.items()}
    timed = promises.by_time(set(luns.values()))
    found: dict[ResourceId, Guarantee] = {}
    for token, leases in grants.items():
        reserved = all(lease.mode is Mode.EX for lease in leases) and all(map(reservations.would_try, luns[token]))
        if guarantee := Guarantee.RESERVATION if reserved else timed.get(luns[token]):
            found |= {lease.resource: guarantee for lease in leases}
    return found
