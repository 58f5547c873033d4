# SPDX-License-Identifier: GPL-2.0-or-later
"""The stages of a request, in their order. The first one that comes to a verdict ends it.

docs/architecture.md follows one mount through them. Whatever is not clear to a stage ends in a refusal with its reason.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial

from enforcer.model.clock import boot_ns
from enforcer.model.intent import Effect, Verdict
from enforcer.workflow.requests import self_test
from enforcer.workflow.requests.agreement import Agreement
from enforcer.workflow.requests.lease_mode import LeaseMode
from enforcer.workflow.requests.partition_stage import PartitionStage
from enforcer.workflow.requests.policy_stage import PolicyStage
from enforcer.workflow.requests.reader_stage import ReaderStage
from enforcer.workflow.requests.request import GO_ON, Request, Stage
from enforcer.workflow.requests.resolver import Resolver


async def _go_on(_request: Request) -> None:
    return GO_ON


async def _no_replay(_lease: Stage, _request: Request) -> None:
    return GO_ON


@dataclass(frozen=True, slots=True)
class VolumeStages:
    """The stages for LVM. Without them, every group is leased whole."""

    recognise: Stage = _go_on
    load: Stage = _go_on
    change: Stage = _go_on
    use: Stage = _go_on


@dataclass(frozen=True, slots=True)
class PodStages:
    """The stages for Kubernetes. Without them, no request has a pod."""

    recognise: Stage = _go_on
    share: Stage = _go_on
    replay: Callable[[Stage, Request], Awaitable[Verdict | None]] = _no_replay  # it is given the leasing stages
    join: Stage = _go_on
    load: Stage = _go_on
    probe: Stage = _go_on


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
        readers: ReaderStage | None = None,
        *,
        paths: Stage = _go_on,
        cut_maps: Stage = _go_on,
        pods: PodStages | None = None,
        pools: Stage = _go_on,
        dead_maps: Stage = _go_on,
    ) -> None:
        pods = pods or PodStages()
        self._resolver = resolver

        async def lease(request: Request) -> Verdict:
            return await volumes.use(request) or await agreement.reach(request)

        # The first column is the name under which the audit record tells how long these stages took.
        self._stages: tuple[tuple[str, Stage], ...] = (
            ("classify", self_test.answer),  # is it the daemon's own test?
            ("classify", readers.settle if readers else _go_on),  # have readers gone?
            ("classify", resolver.find),  # which devices does it touch?
            ("classify", cut_maps),  # is it a table for a map that the revoker has cut?
            ("classify", dead_maps),  # or for one in use whose lease has gone with its disks?
            ("classify", resolver.await_path),  # do they have a live path?
            ("classify", self_test.answer_scratch),  # is that the scratch device of "enforcer selftest"?
            ("classify", paths),  # does it bring an unregistered path into the map of a reserved LUN?
            ("classify", policy.pass_carrier),  # is it a multipath map that takes its paths?
            ("classify", volumes.recognise),  # is it the table of a logical volume?
            ("classify", pods.recognise),  # is it for a pod?
            ("policy", policy.decide),  # what does the policy say?
            ("policy", pods.probe),  # does a kubelet only look whether its node still uses the disk?
            ("policy", partitions.judge),  # does it put a partition elsewhere than the table on the disk has it?
            ("store", volumes.load),  # is that table what the group says, and is the volume in use?
            ("store", volumes.change),  # is it LVM that changes a group?
            ("store", agreement.possible),  # does the store have a name for it, and is it in use on one node at most?
            ("store", pools),  # does it need the lease of an md array or a pool too?
            ("store", lease_mode.choose),  # alone, or shared by a cluster filesystem?
            ("store", partial(pods.replay, lease)),  # must a journal be replayed before the pod can read?
            ("store", pods.share),  # does the pod's claim let nodes share it?
            ("store", pods.join),  # do the pods of its other writers still exist?
            ("store", pods.load),  # is it a driver's map on a volume that nodes share?
            ("store", readers.judge if readers else _go_on),  # is it a reader? Then it goes through the last two there
            ("store", volumes.use),  # is it the use of a volume, or a guest that moves here?
            ("store", agreement.reach),  # does the cluster manager object, and does the store grant the lease?
        )

    async def judge(self, request: Request) -> Verdict:
        """Ask one stage after the other. Raises what a stage raises; ``answer_in_time.py`` has an answer for that."""
        verdict = None
        try:
            verdict = await self._first_verdict(request)
            return verdict
        finally:
            # Without a verdict, the kernel decides.
            if request.found.reload is not None and (verdict is None or verdict.effect is not Effect.REFUSE):
                self._resolver.let_load(request)

    async def _first_verdict(self, request: Request) -> Verdict:
        took_ns: dict[str, int] = {}
        began_ns = boot_ns()
        for name, stage in self._stages:
            verdict, ended_ns = await stage(request), boot_ns()
            took_ns[name], began_ns = took_ns.get(name, 0) + ended_ns - began_ns, ended_ns
            if verdict is not None:
                carrier = verdict.carrier or request.found.no_use or request.volume is not None
                return replace(verdict, stages_ns=took_ns, carrier=carrier)
        raise AssertionError("the last stage always comes to a verdict")
