# SPDX-License-Identifier: GPL-2.0-or-later
"""Decides when an agent of Pacemaker needs only the lease, which spares its start two program runs.

The lease is enough if no node could use the disk without one. Pacemaker has then not vouched for the use.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from enforcer.cluster.view import Opinion, OpinionKind
from enforcer.daemon.checks.mark_owners import OwnerFacts
from enforcer.daemon.requests.request import Request
from enforcer.daemon.requests.stages.manager_stage import ManagerStage, present_peers
from enforcer.model.disks.resource import Mode
from enforcer.stores.interface import LeaseStore

_STORES = ("etcd", "sanlock")
_STORE_S = 1.0  # a slower store leaves the caller's time to the usual way
_UNREAD = Opinion(OpinionKind.NO_OBJECTION, "the lease decides", is_for_agent=True)


async def lease_suffices(manager: ManagerStage, store: LeaseStore, node: str, request: Request) -> bool:
    """Return True, and record that Pacemaker has no objection, if it need not be read."""
    device, want = request.resolved.device, request.terms
    if device is None or store.name not in _STORES or want.mode is not Mode.EX or want.handover is not None:
        return False
    if not (present := await present_peers(manager, request)):
        return False
    with suppress(TimeoutError):
        async with asyncio.timeout(_STORE_S):
            peers = await OwnerFacts(store, node).peers()
        matches = ([peer for peer in peers if peer.has_manager_name(name)] for name in present)
        if all(len(some) == 1 and not some[0].unleased_use_reason(device.resources) for some in matches):
            request.opinion = _UNREAD
            return True
    return False
