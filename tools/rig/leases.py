# SPDX-License-Identifier: GPL-2.0-or-later
"""Builds the real parts around a node's leases, without the daemon."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import cast

from enforcer.cluster.view import ClusterView, NoCluster
from enforcer.daemon.checks.partitions import PartitionTables
from enforcer.daemon.checks.paths import PathChecks
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.outdated_stacks import OutdatedStacks
from enforcer.daemon.devices.peers.other_nodes import OtherNodes
from enforcer.daemon.fencing.fence_agents import FenceAgents
from enforcer.daemon.fencing.fences import Fencer
from enforcer.daemon.fencing.manager_fencings import ManagerFencings
from enforcer.daemon.leases.grant.grant_checks import GrantChecks
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.daemon.leases.grant.terms_binding import TermsBinding
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.ledger import LedgerListener
from enforcer.daemon.leases.promises import Promises
from enforcer.daemon.leases.remembered_cluster import RememberedCluster
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.reservations.bystanders import Bystanders
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.usage.counts import UseCounts
from enforcer.daemon.wiring.lease_parts import make_leases
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Holder, NodeRecord
from enforcer.settings import FencingSettings
from enforcer.storage.disk_access import DiskAccess
from enforcer.stores.interface import LeaseStore


def ignore(*_: object) -> None:
    """Stand in for a listener that the test does not need."""


async def ignore_async(*_: object) -> None:
    """Stand in for an asynchronous listener that the test does not need."""


class _NoOtherNodes:
    """The node records of a store that no other node has published to."""

    async def nodes(self) -> tuple[NodeRecord, ...]:
        return ()


def lab_leases(
    client: LeaseClient,
    devices: Devices,
    uses: UseCounts,
    disks: DiskAccess,
    reservations: Reservations,
    tell: LedgerListener = ignore,
    *,
    paths: PathChecks | None = None,
) -> Leases:
    """Build the leases of a node that does not fence itself, and whose settings ask for no other cluster.

    No round tells it of other nodes, so the check for their unleased uses reads an empty list of them.
    """
    store, me, state = client.store, client.me, StoreHealth()
    cluster = RememberedCluster(store, me, lambda: None)
    peers = PeerUses(cast(LeaseStore, _NoOtherNodes()), me, devices.other_nodes)
    return make_leases(
        client,
        devices,
        uses,
        disks,
        reservations,
        tell,
        partitions=PartitionTables(devices, disks),
        paths=paths or PathChecks(devices, disks, ignore, killed=()),
        binding=TermsBinding(disks.root / "no-leases", state, lambda: None),
        checks=GrantChecks(peers, cluster, uses, state, ignore_async),
        fences_itself=lambda: False,
        is_stopped=lambda _: False,
    )


class _NoUses:
    """The uses of a cluster in which every node has a lease for each use."""

    def luns(self) -> Collection[str]:
        return ()

    def describe_live_use(self, lun: str) -> str:
        return ""

    async def describe_use(self, lun: str, *, force_read: bool) -> str:
        return ""


def no_bystanders() -> Bystanders:
    """Build the bystanders of a cluster that has none."""
    return Bystanders(_NoUses(), ignore)


def no_fence_agents(store: LeaseStore, me: Holder) -> Fencer:
    """Build the fencer of a node whose settings name no fence agent."""
    peers = PeerUses(store, me, OtherNodes(unknown=False, alone=False))
    return Fencer(FenceAgents(FencingSettings(), me.node), store, NoCluster(), ignore, peer_uses=peers)


def no_outdated_stacks() -> OutdatedStacks:
    """Build an empty list of outdated stacks, for a test that adds none. Its file cannot exist."""
    return OutdatedStacks(Path("/proc/self/no-outdated-stacks"), "boot")


def lab_promises(
    devices: Catalogue,
    run_dir: Path,
    *,
    store: StoreHealth,
    root: Path,
    used: Callable[[ResourceId], bool] = lambda _: False,
    members: Callable[[Collection[ResourceId]], Iterable[ResourceId]] = lambda _: (),
) -> Promises:
    """Build the promises of a node without reservations."""
    return Promises(devices, run_dir, store=store, root=root, reserved=lambda _: False, used=used, members=members)


def lab_fencings(
    view: ClusterView,
    store: LeaseStore,
    node: str,
    notice: Callable[[str, str], None] = ignore,
    *,
    with_facts: Callable[[str, str, Mapping[str, object]], None] | None = None,
    users: Callable[[], Iterable[Holder]] = tuple,
    shared_store: bool = False,
) -> ManagerFencings:
    """Build the reader of the cluster manager's fencings. Without ``with_facts``, ``notice`` gets every note."""
    with_facts = with_facts or (lambda kind, sentence, _: notice(kind, sentence))
    return ManagerFencings(view, store, node, notice, with_facts=with_facts, users=users, shared_store=shared_store)
