# SPDX-License-Identifier: GPL-2.0-or-later
"""The one place that makes a lease usable. Until then the lease keeps other nodes out, and each caller must ask."""

from __future__ import annotations

from enforcer.daemon.leases.holdings import Held, granted_ns
from enforcer.daemon.leases.ledger import Ledger
from enforcer.daemon.usage.proofs import Proof, is_enough
from enforcer.model import lifecycle
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Guarantee


def make_usable(ledger: Ledger, resource: ResourceId, proof: Proof) -> bool:
    """Let a lease admit writers if the proof holds for its grant, and tell whether it does. The caller publishes it.

    An outdated stack stays barred by the guard's table, whatever its lease admits.
    """
    held = ledger.held.get(resource)
    if held is None or not held.stale:
        return held is not None
    requested = max(held.permits.values(), default=0) > ledger.turns.now_ns()
    proved = is_enough(proof, token=held.life.token, granted_ns=granted_ns(held), requested=requested)
    if not proved or _lacks_reservation(ledger, held):
        return False
    ledger.held.happened(resource, lifecycle.Freshened())
    return True


def _lacks_reservation(ledger: Ledger, held: Held) -> bool:
    """An earlier daemon has joined the LUN of a re-adopted lease, and this one may not have read the roster yet."""
    lease, lun = held.lease, held.lease.resource.lun
    promised = lease.guarantee is Guarantee.RESERVATION and lease.mode is not Mode.PR and not is_pool(lun)
    return promised and not held.readopted and not ledger.reservations.writes(lun)
