# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the fence agents and the fencings that the cluster manager reports."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from enforcer.audit.failures import FailureLog
from enforcer.cluster.view import ClusterView
from enforcer.daemon.fencing.fence_agents import FenceAgents, switch_off_saving_output
from enforcer.daemon.fencing.fence_verbs import FenceVerbs
from enforcer.daemon.fencing.fences import Fencer
from enforcer.daemon.fencing.manager_fencings import ManagerFencings
from enforcer.daemon.fencing.node_events import NodeEvents
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.daemon.wiring.core import Base
from enforcer.daemon.wiring.feature import Feature
from enforcer.settings import StoreKind


@dataclass(frozen=True, kw_only=True)
class FencingFeature(Feature):
    fences: Fencer
    fencings: ManagerFencings


@asynccontextmanager
async def wired(base: Base, view: ClusterView, peer_uses: PeerUses) -> AsyncIterator[FencingFeature]:
    """Yield the fencing feature, and stop the agents that still run at exit."""
    node, store, notice = base.me.node, base.store, base.recorder.notice
    agents = FenceAgents(base.settings.fencing, node, switch_off=switch_off_saving_output(FailureLog(base.run_dir)))
    fences = Fencer(agents, store, view, notice, peer_uses=peer_uses)
    fencings = ManagerFencings(
        view,
        store,
        node,
        notice,
        with_facts=notice,
        users=peer_uses.holders,
        shared_store=base.settings.store.kind is not StoreKind.SQLITE,
    )
    try:
        yield FencingFeature(
            fences=fences,
            fencings=fencings,
            acting=FenceVerbs(node, store, fences, notice).verbs,
            on_leases=(NodeEvents(base.event_publisher, store).on_leases,),
            loops=(fencings.run,),
            findings=(fencings.names.findings,),
        )
    finally:
        await fences.close()
