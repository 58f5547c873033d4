# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the rounds: this node's record, its conflicts, and its report to a restored store."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial

from enforcer.daemon.claims.claimant import DiskClaimer
from enforcer.daemon.claims.peers import has_claim_on
from enforcer.daemon.config.backends import make_board
from enforcer.daemon.contents.comparer import DiskComparer
from enforcer.daemon.leases.conflicts import ConflictTracker
from enforcer.daemon.leases.disk_leases import DiskLeaseSignal
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.daemon.leases.unleased_writers import UnleasedWriters
from enforcer.daemon.lvm.volumes import VolumeService
from enforcer.daemon.named_leases.leases import NamedLeases
from enforcer.daemon.pools.older_pools import OlderPools
from enforcer.daemon.pools.readings import PoolReader
from enforcer.daemon.pools.running_pools import running_pools
from enforcer.daemon.reconcile.covered_uses import CoveredUses, LocalLeases
from enforcer.daemon.reconcile.fenced_peers import FencedPeers, guarded_and_fenced
from enforcer.daemon.reconcile.former_names import FormerNames
from enforcer.daemon.reconcile.mark_names import MarkNames
from enforcer.daemon.reconcile.neighbours import NeighbourExchange, ReportsHealth
from enforcer.daemon.reconcile.node_verbs import NodeVerbs
from enforcer.daemon.reconcile.own_uses import OwnUses
from enforcer.daemon.reconcile.reconcile import Reconciler
from enforcer.daemon.reconcile.store_rebuild import StoreRebuild
from enforcer.daemon.requests.stages.manager_stage import ManagerStage
from enforcer.daemon.status import sections
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature
from enforcer.model.disks.disk_facts import RESERVED_USES_BYTES
from enforcer.model.disks.resource import DevNum
from enforcer.model.lease import NodeRecord
from enforcer.settings import StoreKind, ViewKind
from enforcer.stores.interface import TakesNearbySnapshots


@dataclass(frozen=True, kw_only=True)
class RoundsFeature(Feature):
    conflicts: ConflictTracker
    read_new_disks: Callable[[], Awaitable[None]]
    # Takes all features together, because they are notified of each round.
    reconciler_for: Callable[[Feature], Reconciler]


def wire(
    base: Base,
    core: Core,
    manager_stage: ManagerStage,
    volumes: VolumeService,
    names: NamedLeases,
    pools: OlderPools,
    writers: UnleasedWriters,
    report: ReportsHealth,
    peer_uses: PeerUses,
    disk_leases: DiskLeaseSignal,
    homes: Callable[[], frozenset[str]],
    claimant: DiskClaimer | None,
    comparer: DiskComparer | None,
    *,
    is_shut_down: Callable[[DevNum], bool],
) -> RoundsFeature:
    me, store, notice = base.me, base.store, base.recorder.notice
    devices, leases = core.devices, core.leases
    conflicts = ConflictTracker(
        make_board(store), devices.entries, me, notice, in_handovers=volumes.double_writes.conflicts
    )
    covered = CoveredUses(devices, leases, manager_stage, conflicts, notice, pools, writers)
    has_large_records = base.settings.store.kind in (StoreKind.ETCD, StoreKind.KUBERNETES, StoreKind.SQLITE)
    own_uses = OwnUses(
        devices,
        leases,
        uncovered=lambda: covered.uncovered,
        deposed=core.reservations.is_deposed,
        is_shut_down=is_shut_down,
        root=base.disks.root,
        run_dir=base.run_dir,
        store_device=base.settings.store.device,
        most_bytes=8 * RESERVED_USES_BYTES if has_large_records else RESERVED_USES_BYTES,
    )
    mark_names = MarkNames(me.node, base.disks.root, devices, leases)
    neighbours = NeighbourExchange(
        store,
        devices,
        base.policy,
        here=me.node,
        session=core.session.facts,
        cache=base.seen_file,
        manager_name=base.own_manager_name.entry,
        old_maps=lambda: volumes.old_maps.names,
        kept=leases.kept,
        former=FormerNames(base.machine.former_names, me, store, notice, since_ns=base.began_ns),
        initiators=None if base.reserved.is_empty else core.reservations.fitness.initiators,
        report=report,
        mark_names=mark_names,
        own_uses=own_uses,
        peer_uses=peer_uses,
        homes=homes,
        claimant=claimant,
        comparer=comparer,
    )
    nodes = NodeVerbs(me, store, notice)
    running = partial(running_pools, PoolReader(base.disks, devices.catalogue, base.policy), base.disks)
    rebuild = StoreRebuild(core.client, devices, leases, names, notice, running)
    local = LocalLeases(devices, leases, base.policy, neighbours.have_all_published, own_uses)
    absent = _absent_nodes(base, core, neighbours, peer_uses)

    def reconciler_for(features: Feature) -> Reconciler:
        return Reconciler(
            devices,
            leases,
            neighbours,
            core.uncounted,
            covered,
            base.store_health,
            on_store_read=features.on_store_read,
            on_leases=features.on_leases,
            report=rebuild.report,
            pause=partial(mark_names.wait_until_due, disk_leases.next_change),
        )

    beside_pacemaker = devices.other_nodes.alone and base.settings.cluster.view is ViewKind.PACEMAKER
    attribute = _attribute_uses(own_uses) if beside_pacemaker else Feature()
    return RoundsFeature(
        conflicts=conflicts,
        read_new_disks=neighbours.read_new_disks,
        reconciler_for=reconciler_for,
        reading={"node-list": nodes.list},
        acting={"node-retire": nodes.retire, "store-rebuild": rebuild.rebuild},
        status=(
            partial(
                sections.store_section,
                store,
                base.store_health,
                conflicts,
                core.session.is_keeper_running,
                core.session.granted_ttl_s,
            ),
            nodes.status,
            own_uses.status,
        ),
        on_store_read=(partial(own_uses.inherit, me.boot_id), *(each.choose for each in (comparer, claimant) if each)),
        on_kernel_event=(*attribute.on_kernel_event, *([comparer.on_kernel_event] if comparer else [])),
        loops=(*attribute.loops, *absent.loops),
        on_stop=(neighbours.withdraw_uses, neighbours.withdraw_claims, *attribute.on_stop),
        # With CSI only the holder sees a disk, so in Kubernetes no missing report proves that it is local.
        on_leases=(
            nodes.on_leases,
            *absent.on_leases,
            *(() if isinstance(store, TakesNearbySnapshots) else (local.on_leases,)),
        ),
    )


def _absent_nodes(base: Base, core: Core, neighbours: NeighbourExchange, peer_uses: PeerUses) -> Feature:
    """Wire what keeps fenced nodes, and on Kubernetes those that have left, from refusing disks without a rule."""
    store = base.store

    def records() -> Sequence[NodeRecord]:
        return peer_uses.records

    fenced_peers = partial(FencedPeers, core.devices, base.policy, records)
    if not isinstance(store, TakesNearbySnapshots):
        select = partial(guarded_and_fenced, store, records)
        return Feature(on_leases=(fenced_peers(select, select, 0).on_leases,))
    from enforcer.daemon.kubernetes.departed_nodes import DepartedNodes
    from enforcer.stores.kubernetes.nodes.departures import NodeRetirer
    from enforcer.stores.kubernetes.store import KubernetesStore

    assert isinstance(store, KubernetesStore), "no other store tells only of nodes nearby"
    ttl_s = base.settings.store.deadlines().ttl_s
    retirer = NodeRetirer(store.api, base.me, store.readiness, partial(base.recorder.notice, "node-retire"))
    departed = DepartedNodes(retirer, ttl_s, neighbours.publish_again)
    ended = partial(retirer.luns_with_only_fenced_peers, counts=has_claim_on)
    return Feature(on_leases=(fenced_peers(departed.only_fenced, ended, ttl_s / 4).on_leases,), loops=(departed.run,))


def _attribute_uses(own_uses: OwnUses) -> Feature:
    from enforcer.cluster.pacemaker.node_uses import NodeAttribute
    from enforcer.daemon.reconcile.attribute_uses import AttributeUses

    uses = AttributeUses(lambda same_round: own_uses.scan(same_round=same_round), NodeAttribute())
    return Feature(on_kernel_event=(uses.on_kernel_event,), loops=(uses.run,), on_stop=(uses.withdraw,))
