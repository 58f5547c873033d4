# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the stages that judge a request, and the reactions to the kernel's events."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial

from enforcer.daemon.checks.outdated_watch import OutdatedWatch
from enforcer.daemon.devices.guard.passive_maps import PassiveMaps
from enforcer.daemon.fencing.fences import Fencer
from enforcer.daemon.fencing.manager_fencings import ManagerFencings
from enforcer.daemon.judging.deadline_judge import DeadlineJudge
from enforcer.daemon.judging.gate import Gate
from enforcer.daemon.judging.kernel_events import KernelEventHandler
from enforcer.daemon.judging.passed_mounts import PassedMounts
from enforcer.daemon.judging.pending import PendingRequests
from enforcer.daemon.leases.release.release_notices import ReleaseNotices
from enforcer.daemon.lvm.volumes import VolumeService
from enforcer.daemon.pools.judge import PoolJudge
from enforcer.daemon.pools.stage import PoolStage
from enforcer.daemon.pools.watch import PoolWatch
from enforcer.daemon.pools.whole_pool import WholePoolCheck
from enforcer.daemon.prepare.preparation import MountPreparation
from enforcer.daemon.requests.btrfs_early_reads import BtrfsEarlyReads
from enforcer.daemon.requests.default_wait import DefaultWait
from enforcer.daemon.requests.judge import Judge, PodStages
from enforcer.daemon.requests.request import Request
from enforcer.daemon.requests.stages.agreement_stage import AgreementStage
from enforcer.daemon.requests.stages.compared_disk_stage import ComparedDiskStage, DiskComparisons
from enforcer.daemon.requests.stages.cut_maps import CutMapStage, refuse_dead_map
from enforcer.daemon.requests.stages.lease_mode import LeaseModeStage
from enforcer.daemon.requests.stages.lease_stage import LeaseStage
from enforcer.daemon.requests.stages.lease_suffices import lease_suffices
from enforcer.daemon.requests.stages.manager_stage import ManagerStage
from enforcer.daemon.requests.stages.named_namespace import pass_other_namespace
from enforcer.daemon.requests.stages.new_disk_stage import NewDiskStage, OwnClaims
from enforcer.daemon.requests.stages.outdated_stage import refuse_outdated
from enforcer.daemon.requests.stages.partition_stage import PartitionStage
from enforcer.daemon.requests.stages.path_stage import PathStage
from enforcer.daemon.requests.stages.policy_stage import PolicyStage
from enforcer.daemon.requests.stages.reader_stage import ReaderStage
from enforcer.daemon.requests.stages.reservation_tools import ReservationToolStage
from enforcer.daemon.requests.stages.resolver import DeviceResolver
from enforcer.daemon.requests.stages.shared_luks import SharedLuksStage
from enforcer.daemon.status import sections
from enforcer.daemon.usage.replica_flags import ReplicaFlags
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature
from enforcer.model.disks.resource import DevNum
from enforcer.model.intent import Verdict


@dataclass(frozen=True, kw_only=True)
class JudgingFeature(Feature):
    requests: PendingRequests


def _make_judge(
    base: Base,
    core: Core,
    *,
    resolver: DeviceResolver,
    manager_stage: ManagerStage,
    fences: Fencer,
    fencings: ManagerFencings,
    volumes: VolumeService,
    pods: PodStages,
    pools: PoolWatch,
    replicas: ReplicaFlags,
    outdated: OutdatedWatch,
    claims: OwnClaims | None,
    comparisons: DiskComparisons | None,
) -> PoolJudge:
    """Join all stages. The unit tests of the daemon call this too, so that a new stage meets every old test."""
    settings, policy, recorder, disks = base.settings, base.policy, base.recorder, base.disks
    tables, devices, leases = core.tables, core.devices, core.leases
    whole = WholePoolCheck(core.client, leases, devices.table.pools, pools.reader)
    lease = LeaseStage(base.me.node, devices, leases, manager_stage, fencings, fences, whole.grant)
    decides = partial(lease_suffices, manager_stage, core.client.store, base.me.node)
    agreement = AgreementStage(manager_stage, lease, volumes.wishes, DefaultWait(core.client, volumes.wishes), decides)
    tools = ReservationToolStage(settings.fencing.reservation_tools, core.client, base.reserved, disks)
    volume_stages = volumes.stages(settings.lvm.programs, agreement)
    judge = Judge(
        resolver,
        PartitionStage(leases, disks),
        PolicyStage(policy, devices, tools.judge),
        LeaseModeStage(tables, disks),
        agreement,
        volume_stages,
        ReaderStage(leases, devices.catalogue, disks, (volume_stages.use, agreement.decide), replicas),
        paths=PathStage(core.reservations, policy).admit,
        namespaces=partial(pass_other_namespace, disks),
        new_disks=NewDiskStage(devices, policy, base.store_health, fencings, claims).wait,
        compared_disks=ComparedDiskStage(devices, policy, base.store_health, fencings, comparisons),
        cut_maps=CutMapStage(base.run_dir).refuse,
        dead_maps=partial(refuse_dead_map, leases.idle_check.gone_disks),
        pods=pods,
        pools=PoolStage(pools, devices.table.pools, tables, disks).choose,
        early_reads=BtrfsEarlyReads(devices, leases, disks),
        under_lease=manager_stage.judge_leased_open,
        luks=SharedLuksStage(PassiveMaps(devices, policy, disks), manager_stage).judge,
        outdated=partial(refuse_outdated, outdated, devices.table),
    )

    def record(request: Request, verdict: Verdict) -> None:
        recorder.record_verdict(
            request.intent, replace(verdict, store=base.store.name), request.caller_start_ticks, request.prefetched
        )

    return PoolJudge(judge, devices, leases, pools, disks, record)


@asynccontextmanager
async def wired(
    base: Base,
    core: Core,
    kernel: Gate,
    *,
    resolver: DeviceResolver,
    manager_stage: ManagerStage,
    fences: Fencer,
    fencings: ManagerFencings,
    volumes: VolumeService,
    preparation: MountPreparation,
    schedule_scan: Callable[[DevNum], None],
    pods: PodStages,
    pools: PoolWatch,
    outdated: OutdatedWatch,
    claims: OwnClaims | None,
    comparisons: DiskComparisons | None,
) -> AsyncIterator[JudgingFeature]:
    """Yield the judging feature, and at exit stop the work for callers that still wait.

    ``schedule_scan(dev)`` is called when a device has appeared or changed.
    """
    policy, recorder = base.policy, base.recorder
    tables, devices, leases = core.tables, core.devices, core.leases
    replicas = ReplicaFlags(devices, leases.uses, leases.readers, base.disks, base.run_dir)
    with_pools = _make_judge(
        base,
        core,
        resolver=resolver,
        manager_stage=manager_stage,
        fences=fences,
        fencings=fencings,
        volumes=volumes,
        pods=pods,
        pools=pools,
        replicas=replicas,
        claims=claims,
        comparisons=comparisons,
        outdated=outdated,
    )
    release_notices = ReleaseNotices(devices, leases, volumes.wishes)
    in_time = DeadlineJudge(with_pools, preparation, policy, devices.catalogue, base.store.name, core.leases.is_covered)
    passed = PassedMounts(devices, policy, recorder, base.store.name)
    requests = PendingRequests(tables, in_time, leases.acquirer.end_permit, recorder, kernel.answer)
    event_handler = KernelEventHandler(
        devices,
        leases,
        policy,
        recorder,
        base.store.name,
        schedule_scan,
        late=requests.late.get,
        adopted=lambda: base.store_health.adopted,
        outdated=outdated,
    )
    try:
        yield JudgingFeature(
            requests=requests,
            status=(
                partial(sections.counters_section, requests, event_handler, recorder.log, tables),
                recorder.tally.status,
                kernel.status,
            ),
            on_kernel_event=(passed.on_kernel_event, event_handler.handle, release_notices.on_event, replicas.on_event),
            loops=(
                kernel.watch,
                resolver.reloads.run,
                release_notices.run,
                release_notices.watch_older_uses,
                replicas.run,
            ),
        )
    finally:
        await requests.close()
        passed.close()
