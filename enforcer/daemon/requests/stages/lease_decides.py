# SPDX-License-Identifier: GPL-2.0-or-later
"""Tells when an agent of Pacemaker needs only the lease, which spares its start the run of two programs.

The lease is enough if no node could use the disk without one. Pacemaker has then not vouched for the use.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from enforcer.cluster.view import Opinion, Stance
from enforcer.daemon.checks.mark_owners import OwnerFacts
from enforcer.daemon.requests.request import Request
from enforcer.daemon.requests.stages.consent import Consent, present_peers
from enforcer.model.disks.resource import Mode
from enforcer.stores.interface import LeaseStore

_STORES = ("etcd", "sanlock")
_STORE_S = 1.0  # a slower store leaves the caller's time to the usual way
_UNREAD = Opinion(Stance.NO_OBJECTION, "the lease decides", is_for_agent=True)


async def lease_decides(consent: Consent, store: LeaseStore, node: str, request: Request) -> bool:
    """Return True, and write down that Pacemaker has no objection, if it need not be read."""
    device, want = request.found.device, request.want
    if device is None or store.name not in _STORES or want.mode is not Mode.EX or want.handover is not None:
        return False
    if not (present := await present_peers(consent, request)):
        return False
    with suppress(TimeoutError):
        async with asyncio.timeout(_STORE_S):
            peers = await OwnerFacts(store, node).peers()
        meant = ([peer for peer in peers if peer.is_called(name)] for name in present)
        if all(len(some) == 1 and not some[0].doubt(device.resources) for some in meant):
            request.opinion = _UNREAD
            return True
    return False
