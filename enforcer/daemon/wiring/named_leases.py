# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the leases for names."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from enforcer.daemon.control.events import to_all
from enforcer.daemon.fencing.blockers import InTheWay
from enforcer.daemon.leases.lease_news import LeaseNews
from enforcer.daemon.named_leases.lease_verbs import LeaseVerbs
from enforcer.daemon.named_leases.leases import NamedLeases
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature


@dataclass(frozen=True, kw_only=True)
class Named(Feature):
    leases: NamedLeases


@asynccontextmanager
async def wired(base: Base, core: Core, in_the_way: InTheWay, news: LeaseNews) -> AsyncIterator[Named]:
    """Take up the leases that an earlier daemon has left."""
    leases = NamedLeases(core.client, base.run_dir, in_the_way, to_all(base.recorder.notice, news.hear_notice))
    leases.restore()
    news.restored(leases.held())
    verbs = LeaseVerbs(base.me, base.store, leases)
    try:
        yield Named(
            leases=leases,
            reading={"lease-list": verbs.list},
            acting={"lease-release": verbs.release},
            for_peer={"lease-acquire": verbs.acquire},
            on_look=(leases.refresh,),
            loops=(leases.run,),
        )
    finally:
        await leases.close()
