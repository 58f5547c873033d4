# SPDX-License-Identifier: GPL-2.0-or-later
"""Builds the real parts of a node's rounds, without the daemon."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path

from enforcer.cluster.view import NoCluster
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.fencing.blockers import BlockerHandler
from enforcer.daemon.health.coverage import PolicyCoverage
from enforcer.daemon.health.report import HealthReport
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.release.release_notices import is_being_released
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.mounts.lease_mount_points import with_mount_points
from enforcer.daemon.named_leases.leases import NamedLeases
from enforcer.daemon.pools.older_pools import OlderPools
from enforcer.daemon.pools.readings import PoolReader
from enforcer.daemon.pools.running_pools import running_pools
from enforcer.daemon.pools.watch import PoolWatch
from enforcer.daemon.reconcile.former_names import FormerNames
from enforcer.daemon.reconcile.mark_names import MarkNames
from enforcer.daemon.reconcile.neighbours import ComparesDisks, NeighbourExchange, ReportsHealth
from enforcer.daemon.reconcile.own_uses import OwnUses
from enforcer.daemon.reconcile.store_rebuild import StoreRebuild
from enforcer.model.disks.disk_facts import RESERVED_USES_BYTES
from enforcer.model.disks.resource import DevNum
from enforcer.model.lease import HeldLease
from enforcer.node.session import SessionFacts
from enforcer.storage.disk_access import DiskAccess
from enforcer.stores.interface import TakesNearbySnapshots
from enforcer.util.clock import boot_ns
from tools.rig.leases import ignore, lab_fencings, no_fence_agents


async def no_mount_points(stored: Sequence[HeldLease]) -> tuple[HeldLease, ...]:
    """Add the mount points of a cluster in which no node reports a mount."""
    return await with_mount_points("", tuple, None, stored)


class RoundParts:
    """Builds the parts of the rounds of a node without reservations, volumes, homes, claims and former names."""

    def __init__(
        self, client: LeaseClient, devices: Devices, leases: Leases, disks: DiskAccess, policy: CurrentPolicy
    ) -> None:
        self._client, self._devices, self._leases, self._disks, self._policy = client, devices, leases, disks, policy

    def older_pools(self, state: StoreHealth, notice: Callable[[str, str, Mapping[str, object]], None]) -> OlderPools:
        client = self._client
        watch = PoolWatch(self._devices, self._leases, self._disks, self._policy, state)
        releasing = partial(is_being_released, client)
        return OlderPools(self._devices, self._leases, watch, notice, releasing, lambda: client.store.leases())

    def health_report(self, sections: Callable[[], dict[str, object]] = dict) -> HealthReport:
        knows_all = not isinstance(self._client.store, TakesNearbySnapshots)
        coverage = PolicyCoverage(self._devices, self._policy, knows_all=knows_all)
        return HealthReport(self._client.me, self._policy, coverage, sections, tuple, "", warnings=list, agents=())

    def store_rebuild(self, names: NamedLeases | None = None) -> StoreRebuild:
        """Without ``names``, the node holds no named lease."""
        store, me, disks = self._client.store, self._client.me, self._disks
        if names is None:
            blockers = BlockerHandler(lab_fencings(NoCluster(), store, me.node), no_fence_agents(store, me))
            names = NamedLeases(self._client, disks.root, blockers, ignore)
        pools = partial(running_pools, PoolReader(disks, self._devices.catalogue, self._policy), disks)
        return StoreRebuild(self._client, self._devices, self._leases, names, ignore, pools)

    def neighbours(
        self,
        session: Callable[[], SessionFacts | None],
        cache: Path,
        report: ReportsHealth,
        *,
        uncovered: Callable[[], Collection[DevNum] | None] = tuple,
        comparer: ComparesDisks | None = None,
    ) -> NeighbourExchange:
        store, me, root = self._client.store, self._client.me, self._disks.root
        devices, leases = self._devices, self._leases
        own_uses = OwnUses(
            devices,
            leases,
            uncovered=uncovered,
            deposed=lambda _: False,
            is_shut_down=lambda _: False,
            root=root,
            run_dir=root,
            store_device="",
            most_bytes=RESERVED_USES_BYTES,
        )
        return NeighbourExchange(
            store,
            devices,
            self._policy,
            here=me.node,
            session=session,
            cache=cache,
            manager_name=str,
            old_maps=frozenset,
            kept=leases.kept,
            former=FormerNames((), me, store, ignore, since_ns=boot_ns()),
            initiators=None,
            report=report,
            mark_names=MarkNames(me.node, root, devices, leases),
            own_uses=own_uses,
            peer_uses=PeerUses(store, me, devices.other_nodes),
            homes=frozenset,
            claimant=None,
            comparer=comparer,
        )
