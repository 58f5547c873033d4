# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs the checks that follow a grant before an eviction.

Otherwise no node might have the disk afterwards.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from enforcer.daemon.checks.grant_reads import GrantReads
from enforcer.daemon.checks.marks import MarkChecker
from enforcer.daemon.leases.grant.sharing import LeaseTerms
from enforcer.daemon.reservations.refusals import not_evicted
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Denied, Liveness


async def check_before_eviction(
    mark_checker: MarkChecker, denied: Denied, wanted: Collection[ResourceId], terms: LeaseTerms
) -> Denied | None:
    """Refuse a use that would fail even after the holders in ``denied`` were evicted. Raises nothing."""
    if not denied.blocking or any(held.liveness is not Liveness.PREEMPTIBLE for held in denied.blocking):
        return None
    objection = await terms.check(GrantReads({})) if terms.check else None
    if objection is not None and objection.unread:
        return None  # a write of a holder may be in the way, and only its eviction ends that
    if objection is None and not terms.raw:
        objection = await mark_checker.check_before_eviction(
            wanted, denied.blocking, shared=terms.mode is Mode.CW, caller=terms.asker
        )
    return objection and replace(not_evicted(denied, objection.reason), remedy=objection.remedy, veto=objection.veto)
