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
class Kubernetes(Feature):
    stages: PodStages = NO_PODS


def wire(base: Base, core: Core) -> Kubernetes:
    """With another store, nothing is wired or loaded."""
    if base.settings.store.kind is not StoreKind.KUBERNETES or membership.obstacle(base.settings):
        return Kubernetes()
    from enforcer.daemon.devices.guard.passive_maps import PassiveMaps
    from enforcer.daemon.kubernetes.claim_notes import ClaimNotes
    from enforcer.daemon.kubernetes.driver_maps import DriverMaps
    from enforcer.daemon.kubernetes.labelling import Labelling
    from enforcer.daemon.kubernetes.own_boot import OwnBoot
    from enforcer.daemon.kubernetes.pod_notes import PodNotes
    from enforcer.daemon.kubernetes.pod_stage import PodStage
    from enforcer.daemon.kubernetes.refused_pods import RefusedPods
    from enforcer.daemon.kubernetes.replay_stage import ReplayStage
    from enforcer.daemon.kubernetes.shared_writers import SharedWriters
    from enforcer.daemon.usage.lent_flags import LentFlags
    from enforcer.storage.filesystems.replay import replay
    from enforcer.stores.kubernetes import backups
    from enforcer.stores.kubernetes.store import KubernetesStore
    from enforcer.stores.kubernetes.workloads.events import Events
    from enforcer.stores.kubernetes.workloads.pods import Pods

    store, devices, leases = base.store, core.devices, core.leases
    assert isinstance(store, KubernetesStore), "backends.py makes it for this kind"
    pods, events = Pods(store.api, base.me.node), Events(store.api, base.me.node)
    flags = LentFlags(devices.catalogue, leases.uses, leases.readers, base.disks, base.run_dir)
    stage = PodStage(pods.find, devices.catalogue, flags, base.disks)
    notes = PodNotes(pods.find, store.note, devices.catalogue, leases, base.disks)
    replays = ReplayStage(leases, flags, base.disks, partial(replay, base.disks.root))
    claims = ClaimNotes(pods.waiting, store.note, leases)
    refused = RefusedPods(pods.waiting, store.leases, partial(events.hear, by_path=False))
    writers = SharedWriters(pods, store.questions, devices.catalogue, leases, base.disks)
    maps = DriverMaps(pods, PassiveMaps(devices, base.policy, base.disks), devices, leases, base.disks)
    boot = OwnBoot(store.api, base.me, lambda: read_session(base.run_dir)[0] is not None)
    labelling = Labelling(store.api, base.me.node, base.policy, pinned=base.start.pinned, boot=boot)
    leases.want_in_use = stage.want_in_use

    async def keep_up() -> None:
        while True:
            await asyncio.sleep(ROUND_S)
            await flags.take_back_unused()
            await notes.once()

    return Kubernetes(
        stages=PodStages(
            stage.recognise, stage.share, replays.judge, join=writers.join, load=maps.load, probe=stage.probe
        ),
        on_verdict=(events.hear, refused.hear, claims.hear),
        loops=(
            labelling.run,
            events.run,
            refused.run,
            claims.run,
            keep_up,
            writers.run,
            partial(backups.run, store.api),
        ),
    )
