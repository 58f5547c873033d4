# SPDX-License-Identifier: GPL-2.0-or-later
"""The one place that makes a lease usable. Until then the lease keeps other nodes out, and each caller must ask."""

from __future__ import annotations

from enforcer.daemon.leases.holdings import OwnLease, granted_ns
from enforcer.daemon.leases.ledger import LeaseLedger
from enforcer.daemon.usage.proofs import Proof, is_sufficient
from enforcer.model import lifecycle
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Guarantee


def make_usable(ledger: LeaseLedger, resource: ResourceId, proof: Proof) -> bool:
    """Let a lease admit writers if the proof holds for its grant. Return True if it admits them.

    The caller publishes the change.

    An outdated stack stays barred by the guard's table, whatever its lease admits.
    """
    held = ledger.held.get(resource)
    if held is None or not held.unusable:
        return held is not None
    requested = max(held.permits.values(), default=0) > ledger.locks.now_ns()
    proved = is_sufficient(proof, token=held.state.token, granted_ns=granted_ns(held), requested=requested)
    if not proved or _lacks_reservation(ledger, held):
        return False
    ledger.held.apply_event(resource, lifecycle.MadeUsable())
    return True


def _lacks_reservation(ledger: LeaseLedger, held: OwnLease) -> bool:
    """Return True if the lease promises a reservation that this node does not have.

    A re-adopted lease is exempt: an earlier daemon has joined its LUN, and this one may not have read the roster yet.
    """
    lease, lun = held.lease, held.lease.resource.lun
    promised = lease.guarantee is Guarantee.RESERVATION and lease.mode is not Mode.PR and not is_pool(lun)
    return promised and not held.readopted and not ledger.reservations.is_writer(lun)
