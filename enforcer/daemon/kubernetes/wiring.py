# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the stages, the notes and the Events for pods."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from functools import partial

from enforcer.cluster.identity import read_session
from enforcer.daemon.core import Base, Core
from enforcer.daemon.feature import Feature
from enforcer.model.deadlines import ROUND_S
from enforcer.settings import StoreKind, membership
from enforcer.workflow.requests.judge import PodStages


@dataclass(frozen=True, kw_only=True)
class Kubernetes(Feature):
    stages: PodStages = field(default_factory=PodStages)


def wire(base: Base, core: Core) -> Kubernetes:
    """With another store, nothing is wired or loaded."""
    if base.settings.store.kind is not StoreKind.KUBERNETES or membership.obstacle(base.settings):
        return Kubernetes()
    from enforcer.cluster.kubernetes import _backups
    from enforcer.cluster.kubernetes.events import Events
    from enforcer.cluster.kubernetes.pods import Pods
    from enforcer.cluster.kubernetes.store import KubernetesStore
    from enforcer.daemon.kubernetes._own_boot import OwnBoot
    from enforcer.daemon.kubernetes.claim_notes import ClaimNotes
    from enforcer.daemon.kubernetes.labelling import Labelling
    from enforcer.daemon.kubernetes.pod_notes import PodNotes
    from enforcer.daemon.kubernetes.refused_pods import RefusedPods
    from enforcer.storage.replay import replay
    from enforcer.workflow.disks.lent_flags import LentFlags
    from enforcer.workflow.disks.passive_maps import PassiveMaps
    from enforcer.workflow.requests.driver_maps import DriverMaps
    from enforcer.workflow.requests.pod_stage import PodStage
    from enforcer.workflow.requests.replay_stage import ReplayStage
    from enforcer.workflow.requests.shared_writers import SharedWriters

    store, devices, leases = base.store, core.devices, core.leases
    assert isinstance(store, KubernetesStore), "backends.py makes it for this kind"
    pods, events = Pods(store.api, base.me.node), Events(store.api, base.me.node)
    flags = LentFlags(devices, leases.uses, leases.readers, base.disks, base.run_dir)
    stage = PodStage(pods.find, devices, flags, base.disks)
    notes = PodNotes(pods.find, store.note, devices, leases, base.disks)
    replays = ReplayStage(leases, flags, base.disks, partial(replay, base.disks.root))
    claims = ClaimNotes(pods.waiting, store.note, leases)
    refused = RefusedPods(pods.waiting, store.leases, partial(events.hear, by_path=False))
    writers = SharedWriters(pods, store.questions, devices, leases, base.disks)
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
            partial(_backups.run, store.api),
        ),
    )
