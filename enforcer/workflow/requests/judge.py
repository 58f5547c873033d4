# SPDX-License-Identifier: GPL-2.0-or-later
"""The stages of a request, in their order. The first one that comes to a verdict ends it.

docs/architecture.md follows one mount through them. Whatever is not clear to a stage ends in a refusal with its reason.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

from enforcer.model.clock import boot_ns
from enforcer.model.intent import Verdict
from enforcer.workflow.requests import self_test
from enforcer.workflow.requests.consent import Consent
from enforcer.workflow.requests.lease_mode import LeaseMode
from enforcer.workflow.requests.lease_stage import LeaseStage
from enforcer.workflow.requests.partition_stage import PartitionStage
from enforcer.workflow.requests.policy_stage import PolicyStage
from enforcer.workflow.requests.request import Request, Stage
from enforcer.workflow.requests.resolver import Resolver

POLL_S = 0.25  # while a caller waits for what is in its way


class Judge:
    """Takes requests through the stages, many at a time."""

    def __init__(
        self,
        resolver: Resolver,
        partitions: PartitionStage,
        policy: PolicyStage,
        lease_mode: LeaseMode,
        consent: Consent,
        lease: LeaseStage,
    ) -> None:
        self._consent, self._lease = consent, lease
        # The first column is the name under which the audit record tells how long these stages took.
        self._stages: tuple[tuple[str, Stage], ...] = (
            ("classify", self_test.answer),  # is it the daemon's own test?
            ("classify", resolver.find),  # which devices does it touch?
            ("classify", self_test.answer_scratch),  # is that the scratch device of "enforcer selftest"?
            ("classify", policy.pass_carrier),  # is it a multipath map that takes its paths?
            ("policy", policy.decide),  # what does the policy say?
            ("policy", partitions.judge),  # does it put a partition elsewhere than the table on the disk has it?
            ("store", lease.can_be_leased),  # does the store have a name for it, and is it in use on one node at most?
            ("store", lease_mode.choose),  # alone, or shared by a cluster filesystem?
            ("store", self._agree),  # does the cluster manager object, and does the store grant the lease?
        )

    async def judge(self, request: Request) -> Verdict:
        """Ask one stage after the other. Raises what a stage raises; ``answer_in_time.py`` has an answer for that."""
        took_ns: dict[str, int] = {}
        for name, stage in self._stages:
            began_ns = boot_ns()
            verdict = await stage(request)
            took_ns[name] = took_ns.get(name, 0) + boot_ns() - began_ns
            if verdict is not None:
                return replace(verdict, stages_ns=took_ns)
        raise AssertionError("the last stage always comes to a verdict")

    async def _agree(self, request: Request) -> Verdict:
        """The cluster manager first, for its objection costs no lease; then the store.

        What is in the way may go soon. A caller whose rule lets it wait is tried again until then.
        """
        wait_until_ns = min(request.deadline_ns, boot_ns() + int(request.decision.wait_s * 1e9))
        while True:
            answer = await self._consent.ask(request) or await self._lease.take(request)
            if isinstance(answer, Verdict):
                return answer
            if answer.at_once:
                continue
            if boot_ns() + POLL_S * 1e9 >= wait_until_ns:
                return answer.verdict
            await asyncio.sleep(POLL_S)
