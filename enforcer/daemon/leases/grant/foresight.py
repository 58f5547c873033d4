# SPDX-License-Identifier: GPL-2.0-or-later
"""The checks that follow a grant, made before an eviction. Otherwise nobody might have the disk afterwards."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from enforcer.daemon.checks.grant_reads import GrantReads
from enforcer.daemon.checks.marks import Vetoes
from enforcer.daemon.leases.grant.sharing import Want
from enforcer.daemon.reservations.lease_reservations import not_evicted
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Denied, Liveness


async def foreseen(vetoes: Vetoes, denied: Denied, wanted: Collection[ResourceId], want: Want) -> Denied | None:
    """Refuse a use that would fail even after the holders in ``denied`` were evicted. Raises nothing."""
    if not denied.blocking or any(held.liveness is not Liveness.PREEMPTIBLE for held in denied.blocking):
        return None
    later = await want.check(GrantReads({})) if want.check else None
    if later is not None and later.unread:
        return None  # a write of a holder may be in the way, and only its eviction ends that
    if later is None and not want.raw:
        later = await vetoes.foresee(wanted, denied.blocking, shared=want.mode is Mode.CW, asker=want.asker)
    return later and replace(not_evicted(denied, later.reason), remedy=later.remedy, veto=later.veto)
