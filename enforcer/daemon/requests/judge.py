# SPDX-License-Identifier: GPL-2.0-or-later
"""The stages of a request, in their order. The first one that comes to a verdict ends it.

docs/architecture.md follows one mount through them. Whatever is not clear to a stage ends in a refusal with its reason.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from enforcer.daemon.requests.early_reads import EarlyReads
from enforcer.daemon.requests.request import GO_ON, Request, Stage
from enforcer.daemon.requests.stages import self_test
from enforcer.daemon.requests.stages.agreement import Agreement
from enforcer.daemon.requests.stages.compared_disks import ComparedDisks
from enforcer.daemon.requests.stages.lease_mode import LeaseMode
from enforcer.daemon.requests.stages.partition_stage import PartitionStage
from enforcer.daemon.requests.stages.policy_stage import PolicyStage
from enforcer.daemon.requests.stages.reader_stage import ReaderStage
from enforcer.daemon.requests.stages.resolver import Resolver
from enforcer.model.intent import Effect, Verdict
from enforcer.util.replace import replace

_MOST_COPIES = 3  # that one caller waits for, one after the other


async def _go_on(_request: Request) -> None:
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
    # It is given all stages, and begins anew when it has reloaded a map.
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


NO_PODS = PodStages(_go_on, _go_on, _no_replay, _go_on, _go_on, _go_on)  # for a node outside Kubernetes


class Judge:
    """Takes requests through the stages, many at a time."""

    def __init__(
        self,
        resolver: Resolver,
        partitions: PartitionStage,
        policy: PolicyStage,
        lease_mode: LeaseMode,
        agreement: Agreement,
        volumes: VolumeStages,
        readers: ReaderStage,
        *,
        new_disks: Stage,
        namespaces: Stage,
        compared_disks: ComparedDisks,
        paths: Stage,
        cut_maps: Stage,
        pods: PodStages,
        pools: Stage,
        dead_maps: Stage,
        early: EarlyReads,
        under_lease: Stage,
        luks: Stage,
        outdated: Stage,
    ) -> None:
        self._resolver = resolver
        self._early = early
        self._outdated = outdated
        self._compared_disks = compared_disks
        self._with_reloads = volumes.reload

        async def lease(request: Request) -> Verdict:
            return await volumes.use(request) or await agreement.reach(request)

        async def find_again(request: Request) -> Verdict | None:
            request.forget_found()
            return await resolver.find(request) or await volumes.recognise(request) or await pods.recognise(request)

        # The keys are those of the record's latency_us. The words name a stage's step, with {} for the device.
        stages: dict[str, tuple[tuple[Stage, str], ...]] = {
            "classify": (
                # Is it the daemon's own test?
                (self_test.answer, "the check for a self-test"),
                # Is it a raw command that names another namespace?
                (namespaces, "the id of {}"),
                # Have readers gone?
                (readers.settle, "the readers that have gone"),
                # Which devices does it touch?
                (resolver.find, "the identity of {}"),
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
                # Does a kubelet only look whether its node still uses the disk?
                (pods.probe, "the check for a kubelet's probe"),
                # Does it put a partition elsewhere than the table on the disk has it?
                (partitions.judge, "the partitions of {}"),
            ),
            "store": (
                # Has btrfs read its members already? The permit is checked against that
                (early.note, "the members that btrfs has opened"),
                # Is that table what the group says, and is the volume in use?
                (volumes.load, "the check of a volume's table on {}"),
                # Is it LVM that changes a group?
                (volumes.change, "the volume group on {}"),
                # Does the store have a name for it, and is it in use on one node at most?
                (agreement.possible, "the names of {} in the lease store"),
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
                # Is it a reader? Then it goes through the last two there
                (readers.judge, "the readers of {}"),
                # Is it the use of a volume, or a guest that moves here?
                (volumes.use, "the users of {}"),
                # Does the cluster manager object, and does the store grant the lease?
                (agreement.reach, "the lease of {}"),
            ),
        }
        self._stages = {key: [each for each in group if each[0] is not _go_on] for key, group in stages.items()}

    async def judge(self, request: Request) -> Verdict:
        """Ask one stage after the other. Raises what a stage raises; ``answer_in_time.py`` has an answer for that."""
        verdict = None
        try:
            verdict = await self._last_verdict(request)
            return verdict
        finally:
            # Without a verdict, the kernel decides.
            if request.found.reload is not None and (verdict is None or verdict.effect is not Effect.REFUSE):
                self._resolver.let_load(request)

    async def _last_verdict(self, request: Request) -> Verdict:
        """Begin anew if a disk that was refused or leased turns out to be only a copy of another node's."""
        for _ in range(_MOST_COPIES):
            verdict = await self._with_reloads(self._first_verdict, request)
            if verdict.effect is Effect.REFUSE:
                if refusal := await self._compared_disks.unless_copy(request, verdict):
                    return refusal
            elif not (verdict.token and self._compared_disks.has_lost_name(request)):
                return verdict
            request.forget_found()
        return await self._with_reloads(self._first_verdict, request)

    async def _first_verdict(self, request: Request) -> Verdict:
        steps = request.steps
        task = asyncio.current_task()
        for key, stages in self._stages.items():
            request.time_as(key)
            for stage, words in stages:
                if steps is not None:
                    steps.begin(task, (words, request.found.dev))
                if (verdict := await stage(request)) is not None:
                    if verdict.token:  # a refusal on the way may have shown the other node's lease
                        verdict = await self._outdated(request) or verdict
                    if request.found.fstype == "btrfs":
                        verdict = await self._early.check(request, verdict)
                    carrier = verdict.carrier or request.found.no_use or request.volume is not None
                    return replace(verdict, stages_ns=request.stages_ns(), carrier=carrier)
        raise AssertionError("the last stage always comes to a verdict")
