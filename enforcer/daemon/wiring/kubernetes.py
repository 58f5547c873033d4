# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the stages, the notes and the Events for pods."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from functools import partial

from enforcer.daemon.requests.judge import NO_PODS, PodStages
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature
from enforcer.model.deadlines import ROUND_S
from enforcer.node.identity import read_session
from enforcer.settings import StoreKind, membership


@dataclass(frozen=True, kw_only=True)
class KubernetesFeature(Feature):
    stages: PodStages = NO_PODS


def wire(base: Base, core: Core) -> KubernetesFeature:
    """Wire the Kubernetes feature. With another store, nothing is wired or imported."""
    if base.settings.store.kind is not StoreKind.KUBERNETES or membership.obstacle(base.settings):
        return KubernetesFeature()
    from enforcer.daemon.devices.guard.passive_maps import PassiveMaps
    from enforcer.daemon.kubernetes.claim_notes import ClaimNotes
    from enforcer.daemon.kubernetes.driver_maps import DriverMapStage
    from enforcer.daemon.kubernetes.labelling import NodeLabeller
    from enforcer.daemon.kubernetes.own_boot import OwnBoot
    from enforcer.daemon.kubernetes.pod_notes import PodNotes
    from enforcer.daemon.kubernetes.pod_stage import PodStage
    from enforcer.daemon.kubernetes.refused_pods import RefusedPods
    from enforcer.daemon.kubernetes.replay_stage import ReplayStage
    from enforcer.daemon.kubernetes.shared_writers import SharedWriters
    from enforcer.daemon.usage.temporary_flags import TemporaryReadOnlyFlags
    from enforcer.storage.filesystems.replay import replay_journal
    from enforcer.stores.kubernetes import backups
    from enforcer.stores.kubernetes.store import KubernetesStore
    from enforcer.stores.kubernetes.workloads.events import PodEventWriter
    from enforcer.stores.kubernetes.workloads.pods import PodLookup

    store, devices, leases = base.store, core.devices, core.leases
    assert isinstance(store, KubernetesStore), "backends.py makes it for this kind"
    pods, events = PodLookup(store.api, base.me.node), PodEventWriter(store.api, base.me.node)
    flags = TemporaryReadOnlyFlags(devices.catalogue, leases.uses, leases.readers, base.disks, base.run_dir)
    stage = PodStage(pods.find, devices.catalogue, flags, base.disks)
    notes = PodNotes(pods.find, store.add_facts, devices.catalogue, leases, base.disks)
    replays = ReplayStage(leases, flags, base.disks, partial(replay_journal, base.disks.root))
    claims = ClaimNotes(pods.pending_volumes, store.add_facts, leases)
    refused = RefusedPods(pods.pending_volumes, store.leases, partial(events.on_verdict, by_path=False))
    writers = SharedWriters(pods, store.questions, devices.catalogue, leases, base.disks)
    maps = DriverMapStage(pods, PassiveMaps(devices, base.policy, base.disks), devices.catalogue, leases, base.disks)
    boot = OwnBoot(store.api, base.me, lambda: read_session(base.run_dir)[0] is not None)
    labeller = NodeLabeller(store.api, base.me.node, base.policy, pinned=base.start.pinned, boot=boot)
    leases.terms_for_existing_use = stage.terms_for_existing_use

    async def maintain() -> None:
        while True:
            await asyncio.sleep(ROUND_S)
            await flags.clear_unused()
            await notes.run_once()

    return KubernetesFeature(
        stages=PodStages(
            stage.recognise, stage.share, replays.judge, join=writers.join, load=maps.load, probe=stage.probe
        ),
        on_verdict=(events.on_verdict, refused.on_verdict, claims.on_verdict),
        loops=(
            labeller.run,
            events.run,
            refused.run,
            claims.run,
            maintain,
            writers.run,
            partial(backups.run, store.api),
        ),
    )
