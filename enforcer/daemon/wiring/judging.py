# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the stages that judge a request, and the reactions to the kernel's events."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial

from enforcer.daemon.checks.outdated_stacks import OutdatedWatch
from enforcer.daemon.devices.guard.passive_maps import PassiveMaps
from enforcer.daemon.fencing.fences import Fences
from enforcer.daemon.fencing.manager_fencings import ManagerFencings
from enforcer.daemon.judging.answer_in_time import AnswerInTime
from enforcer.daemon.judging.gate import Gate
from enforcer.daemon.judging.passed_mounts import PassedMounts
from enforcer.daemon.judging.pending import PendingRequests
from enforcer.daemon.judging.reactions import Reactions
from enforcer.daemon.leases.release.release_notices import LettingGo
from enforcer.daemon.lvm.volumes import Volumes
from enforcer.daemon.pools.judge import PoolJudge
from enforcer.daemon.pools.stage import PoolStage
from enforcer.daemon.pools.watch import PoolWatch
from enforcer.daemon.pools.whole_pool import WholePool
from enforcer.daemon.prepare.preparation import Preparation
from enforcer.daemon.requests.default_wait import DefaultWait
from enforcer.daemon.requests.early_reads import EarlyReads
from enforcer.daemon.requests.judge import Judge, PodStages
from enforcer.daemon.requests.request import Request
from enforcer.daemon.requests.stages.agreement import Agreement
from enforcer.daemon.requests.stages.compared_disks import ComparedDisks, Doubts
from enforcer.daemon.requests.stages.consent import Consent
from enforcer.daemon.requests.stages.cut_maps import CutMaps, refuse_dead_map
from enforcer.daemon.requests.stages.lease_decides import lease_decides
from enforcer.daemon.requests.stages.lease_mode import LeaseMode
from enforcer.daemon.requests.stages.lease_stage import LeaseStage
from enforcer.daemon.requests.stages.named_namespace import pass_other_namespace
from enforcer.daemon.requests.stages.new_disks import Inherit, NewDisks
from enforcer.daemon.requests.stages.outdated_stage import refuse_outdated
from enforcer.daemon.requests.stages.partition_stage import PartitionStage
from enforcer.daemon.requests.stages.path_stage import PathStage
from enforcer.daemon.requests.stages.policy_stage import PolicyStage
from enforcer.daemon.requests.stages.reader_stage import ReaderStage
from enforcer.daemon.requests.stages.reservation_tools import ReservationTools
from enforcer.daemon.requests.stages.resolver import Resolver
from enforcer.daemon.requests.stages.shared_luks import SharedLuks
from enforcer.daemon.status import sections
from enforcer.daemon.usage.replica_flags import ReplicaFlags
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature
from enforcer.model.disks.resource import DevNum
from enforcer.model.intent import Verdict


@dataclass(frozen=True, kw_only=True)
class Judging(Feature):
    requests: PendingRequests


def _make_judge(
    base: Base,
    core: Core,
    *,
    resolver: Resolver,
    consent: Consent,
    fences: Fences,
    fencings: ManagerFencings,
    volumes: Volumes,
    pods: PodStages,
    pools: PoolWatch,
    replicas: ReplicaFlags,
    outdated: OutdatedWatch,
    inherit: Inherit | None,
    doubts: Doubts | None,
) -> PoolJudge:
    """Join all stages. The unit tests of the daemon call this too, so that a new stage meets every old test."""
    settings, policy, recorder, disks = base.settings, base.policy, base.recorder, base.disks
    tables, devices, leases = core.tables, core.devices, core.leases
    whole = WholePool(core.client, leases, devices.table.pools, pools.readings)
    lease = LeaseStage(base.me.node, devices, leases, consent, fencings, fences, whole.grant)
    decides = partial(lease_decides, consent, core.client.store, base.me.node)
    agreement = Agreement(consent, lease, volumes.wishes, DefaultWait(core.client, volumes.wishes), decides)
    tools = ReservationTools(settings.fencing.reservation_tools, core.client, base.reserved, disks)
    of_volumes = volumes.stages(settings.lvm.programs, agreement)
    judge = Judge(
        resolver,
        PartitionStage(leases, disks),
        PolicyStage(policy, devices, tools.judge),
        LeaseMode(tables, disks),
        agreement,
        of_volumes,
        ReaderStage(leases, devices.catalogue, disks, (of_volumes.use, agreement.reach), replicas),
        paths=PathStage(core.reservations, policy).admit,
        namespaces=partial(pass_other_namespace, disks),
        new_disks=NewDisks(devices, policy, base.store_state, fencings, inherit).wait,
        compared_disks=ComparedDisks(devices, policy, base.store_state, fencings, doubts),
        cut_maps=CutMaps(base.run_dir).refuse,
        dead_maps=partial(refuse_dead_map, leases.vacancy.gone),
        pods=pods,
        pools=PoolStage(pools, devices.table.pools, tables, disks).choose,
        early=EarlyReads(devices, leases, disks),
        under_lease=consent.under_lease,
        luks=SharedLuks(PassiveMaps(devices, policy, disks), consent).judge,
        outdated=partial(refuse_outdated, outdated, devices.table),
    )

    def record(request: Request, verdict: Verdict) -> None:
        recorder.verdict(request.intent, replace(verdict, store=base.store.name), request.caller_began, request.noticed)

    return PoolJudge(judge, devices, leases, pools, disks, record)


@asynccontextmanager
async def wired(
    base: Base,
    core: Core,
    kernel: Gate,
    *,
    resolver: Resolver,
    consent: Consent,
    fences: Fences,
    fencings: ManagerFencings,
    volumes: Volumes,
    preparation: Preparation,
    look_soon: Callable[[DevNum], None],
    pods: PodStages,
    pools: PoolWatch,
    outdated: OutdatedWatch,
    inherit: Inherit | None,
    doubts: Doubts | None,
) -> AsyncIterator[Judging]:
    """Stop the work for callers that still wait at the end. ``look_soon(dev)``: a device has come or changed."""
    policy, recorder = base.policy, base.recorder
    tables, devices, leases = core.tables, core.devices, core.leases
    replicas = ReplicaFlags(devices, leases.uses, leases.readers, base.disks, base.run_dir)
    with_pools = _make_judge(
        base,
        core,
        resolver=resolver,
        consent=consent,
        fences=fences,
        fencings=fencings,
        volumes=volumes,
        pods=pods,
        pools=pools,
        replicas=replicas,
        inherit=inherit,
        doubts=doubts,
        outdated=outdated,
    )
    letting_go = LettingGo(devices, leases, volumes.wishes)
    in_time = AnswerInTime(with_pools, preparation, policy, devices.catalogue, base.store.name, core.leases.covered)
    passed = PassedMounts(devices, policy, recorder, base.store.name)
    requests = PendingRequests(tables, in_time, leases, recorder, kernel.answer)
    reactions = Reactions(
        devices,
        leases,
        policy,
        recorder,
        base.store.name,
        look_soon,
        late=requests.late.get,
        adopted=lambda: base.store_state.adopted,
        outdated=outdated,
    )
    try:
        yield Judging(
            requests=requests,
            status=(
                partial(sections.of_counters, requests, reactions, recorder.log, tables),
                recorder.tally.status,
                kernel.status,
            ),
            on_kernel_event=(passed.hear, reactions.handle, letting_go.hear, replicas.hear),
            loops=(kernel.watch, resolver.reloads.run, letting_go.run, letting_go.watch_older_uses, replicas.run),
        )
    finally:
        await requests.close()
        passed.close()
