# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the leases for names."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from enforcer.daemon.control.events import fan_out
from enforcer.daemon.fencing.blockers import BlockerHandler
from enforcer.daemon.leases.lease_events import LeaseEvents
from enforcer.daemon.named_leases.lease_verbs import LeaseVerbs
from enforcer.daemon.named_leases.leases import NamedLeases
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature


@dataclass(frozen=True, kw_only=True)
class NamedLeasesFeature(Feature):
    leases: NamedLeases


@asynccontextmanager
async def wired(
    base: Base, core: Core, blocker_handler: BlockerHandler, events: LeaseEvents
) -> AsyncIterator[NamedLeasesFeature]:
    """Restore the named leases that an earlier daemon has left, and yield the feature."""
    leases = NamedLeases(core.client, base.run_dir, blocker_handler, fan_out(base.recorder.notice, events.on_notice))
    leases.restore()
    events.on_restored(leases.held())
    verbs = LeaseVerbs(base.me, base.store, leases)
    try:
        yield NamedLeasesFeature(
            leases=leases,
            reading={"lease-list": verbs.list},
            acting={"lease-release": verbs.release},
            for_peer={"lease-acquire": verbs.acquire},
            on_store_read=(leases.refresh,),
            loops=(leases.run,),
        )
    finally:
        await leases.close()
