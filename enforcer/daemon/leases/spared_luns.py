# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds, after each round, the leases that do without a reservation for a bystander's sake."""

from __future__ import annotations

import contextlib

from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.reservations.bystanders import Bystanders
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.model.disks.resource import Mode
from enforcer.model.lease import Guarantee
from enforcer.util.errors import EnforcerError


async def review_spared_luns(bystanders: Bystanders, reservations: Reservations, leases: Leases, _all: object) -> None:
    """Update the findings about leases without a reservation.

    It goes by the leases, so that a restarted daemon has the finding too. If the store does not answer, the findings
    stay.
    """
    met = bystanders.luns() if reservations.is_enabled else ()
    unreserved = {
        lun
        for lease, _ in (leases.held() if met else ())
        if (lun := lease.resource.lun) in met and lease.mode is not Mode.PR and not reservations.is_writer(lun)
        if lun in bystanders.spared or (lease.guarantee is not Guarantee.RESERVATION and reservations.would_try(lun))
    }
    with contextlib.suppress(EnforcerError):
        await bystanders.refresh(unreserved)
