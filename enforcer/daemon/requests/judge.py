# SPDX-License-Identifier: GPL-2.0-or-later
"""The stages of a request, in their order. The first one that comes to a verdict ends it.

docs/architecture.md follows one mount through them. Whatever is not clear to a stage ends in a refusal with its reason.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from enforcer.daemon.requests.btrfs_early_reads import BtrfsEarlyReads
from enforcer.daemon.requests.request import GO_ON, Request, Stage
from enforcer.daemon.requests.stages import self_test
from enforcer.daemon.requests.stages.agreement_stage import AgreementStage
from enforcer.daemon.requests.stages.compared_disk_stage import ComparedDiskStage
from enforcer.daemon.requests.stages.lease_mode import LeaseModeStage
from enforcer.daemon.requests.stages.partition_stage import PartitionStage
from enforcer.daemon.requests.stages.policy_stage import PolicyStage
from enforcer.daemon.requests.stages.reader_stage import ReaderStage
from enforcer.daemon.requests.stages.resolver import DeviceResolver
from enforcer.model.intent import Effect, Verdict
from enforcer.util.replace import replace

_MAX_COPIES = 3  # that one caller waits for, one after the other


async def _no_op_stage(_request: Request) -> None:
    return GO_ON


async def _no_replay(_lease: Stage, _request: Request) -> None:
    return GO_ON


@dataclass(frozen=True, slots=True)
class VolumeStages:
    """The stages for LVM."""

    recognise: Stage
    load: Stage
    change: Stage
    use: Stage
    # It is given all stages, and starts again when it has reloaded a map.
    reload: Callable[[Callable[[Request], Awaitable[Verdict]], Request], Awaitable[Verdict]]


@dataclass(frozen=True, slots=True)
class PodStages:
    """The stages for Kubernetes."""

    recognise: Stage
    share: Stage
    replay: Callable[[Stage, Request], Awaitable[Verdict | None]]  # it is given the leasing stages
    join: Stage
    load: Stage
    probe: Stage


# For a node outside Kubernetes.
NO_PODS = PodStages(_no_op_stage, _no_op_stage, _no_replay, _no_op_stage, _no_op_stage, _no_op_stage)


class Judge:
    """Takes requests through the stages, many at a time."""

    def __init__(
        self,
        resolver: DeviceResolver,
        partitions: PartitionStage,
        policy: PolicyStage,
        lease_mode: LeaseModeStage,
        agreement: AgreementStage,
        volumes: VolumeStages,
        readers: ReaderStage,
        *,
        new_disks: Stage,
        namespaces: Stage,
        compared_disks: ComparedDiskStage,
        paths: Stage,
        cut_maps: Stage,
        pods: PodStages,
        pools: Stage,
        dead_maps: Stage,
        early_reads: BtrfsEarlyReads,
        under_lease: Stage,
        luks: Stage,
        outdated: Stage,
    ) -> None:
        self._resolver = resolver
        self._early_reads = early_reads
        self._outdated = outdated
        self._compared_disks = compared_disks
        self._with_reloads = volumes.reload

        async def lease(request: Request) -> Verdict:
            return await volumes.use(request) or await agreement.decide(request)

        async def find_again(request: Request) -> Verdict | None:
            request.reset_resolved()
            return await resolver.resolve(request) or await volumes.recognise(request) or await pods.recognise(request)

        # The keys are those of the record's latency_us. The words name a stage's step, with {} for the device.
        stages: dict[str, tuple[tuple[Stage, str], ...]] = {
            "classify": (
                # Is it the daemon's own test?
                (self_test.answer, "the check for a self-test"),
                # Is it a raw command that names another namespace?
                (namespaces, "the id of {}"),
                # Have readers gone?
                (readers.forget_gone_readers, "the readers that have gone"),
                # Which devices does it touch?
                (resolver.resolve, "the identity of {}"),
                # Is it a table for a map that the revoker has cut?
                (cut_maps, "the check for a cut map"),
                # Or for one in use whose lease has gone with its disks?
                (dead_maps, "the check for a dead map"),
                # Do they have a live path?
                (resolver.await_path, "a live path to {}"),
                # Is that the scratch device of "enforcer selftest"?
                (self_test.answer_scratch, "the check for a scratch device"),
                # Does it bring an unregistered path into the map of a reserved LUN?
                (paths, "the registration of new paths"),
                # Is it a multipath map that takes its paths?
                (policy.pass_carrier, "the check for a multipath map"),
                # Is it the table of a logical volume?
                (volumes.recognise, "the name of its volume"),
                # Is it for a pod?
                (pods.recognise, "its pod and claim in Kubernetes"),
            ),
            "policy": (
                # Is it a disk without a rule, of which nobody knows yet whether it is private?
                (new_disks, "the other nodes' word on {}, which is new"),
                # Has another node a disk with the same UUID, which may be this one?
                (partial(compared_disks.wait, find_again), "the comparison of {} with the disks of other nodes"),
                # What does the policy say?
                (policy.decide, "the policy"),
                # Would it use a stack that has missed another node's writes? A grant is checked again
                (outdated, "the check for an outdated stack"),
                # Is it leased already, so that only the cluster manager can object?
                (under_lease, "the cluster manager"),
                # Does a kubelet only check whether its node still uses the disk?
                (pods.probe, "the check for a kubelet's probe"),
                # Does it put a partition elsewhere than the table on the disk has it?
                (partitions.judge, "the partitions of {}"),
            ),
            "store": (
                # Has btrfs read its members already? The permit is checked against that
                (early_reads.record, "the members that btrfs has opened"),
                # Is that table what the group says, and is the volume in use?
                (volumes.load, "the check of a volume's table on {}"),
                # Is it LVM that changes a group?
                (volumes.change, "the volume group on {}"),
                # Does the store have a name for it, and is it in use on one node at most?
                (agreement.check_leasable, "the names of {} in the lease store"),
                # Does it only unlock a disk that may hold a cluster filesystem?
                (luks, "the mapping of {}"),
                # Does it need the lease of an md array or a pool too?
                (pools, "the pool of {}"),
                # Alone, or shared by a cluster filesystem?
                (lease_mode.choose, "the lease mode of {}"),
                # Must a journal be replayed before the pod can read?
                (partial(pods.replay, lease), "the journal of {}"),
                # Does the pod's claim let nodes share it?
                (pods.share, "the access mode of its claim"),
                # Do the pods of its other writers still exist?
                (pods.join, "the other pods that write to {}"),
                # Is it a driver's map on a volume that nodes share?
                (pods.load, "the claim below a driver's map"),
                # Is it a reader? That stage calls the next one and the last one itself.
                (readers.judge, "the readers of {}"),
                # Is it the use of a volume, or a guest that moves here?
                (volumes.use, "the users of {}"),
                # Does the cluster manager object, and does the store grant the lease?
                (agreement.decide, "the lease of {}"),
            ),
        }
        self._stages = {key: [each for each in group if each[0] is not _no_op_stage] for key, group in stages.items()}

    async def judge(self, request: Request) -> Verdict:
        """Run the stages in order, and return the verdict.

        Raises what a stage raises; ``deadline_judge.py`` has an answer for that.
        """
        verdict = None
        try:
            verdict = await self._judge_with_restarts(request)
            return verdict
        finally:
            # Without a verdict, the kernel decides.
            if request.resolved.reload is not None and (verdict is None or verdict.effect is not Effect.REFUSE):
                self._resolver.prepare_table_load(request)

    async def _judge_with_restarts(self, request: Request) -> Verdict:
        """Run the stages, and restart if a refused or leased disk is only a copy of another node's."""
        for _ in range(_MAX_COPIES):
            verdict = await self._with_reloads(self._run_stages, request)
            if verdict.effect is Effect.REFUSE:
                if refusal := await self._compared_disks.recheck_refusal(request, verdict):
                    return refusal
            elif not (verdict.token and self._compared_disks.has_lost_name(request)):
                return verdict
            request.reset_resolved()
        return await self._with_reloads(self._run_stages, request)

    async def _run_stages(self, request: Request) -> Verdict:
        steps = request.steps
        task = asyncio.current_task()
        for key, stages in self._stages.items():
            request.time_as(key)
            for stage, step_name in stages:
                if steps is not None:
                    steps.begin(task, (step_name, request.resolved.dev))
                if (verdict := await stage(request)) is not None:
                    if verdict.token:  # a refusal on the way may have shown the other node's lease
                        verdict = await self._outdated(request) or verdict
                    if request.resolved.fstype == "btrfs":
                        verdict = await self._early_reads.check(request, verdict)
                    carrier = verdict.carrier or request.resolved.no_use or request.volume is not None
                    return replace(verdict, stages_ns=request.stages_ns(), carrier=carrier)
        raise AssertionError("the last stage always comes to a verdict")
