# SPDX-License-Identifier: GPL-2.0-or-later
"""Has the steps of a rule done before a mount is judged, and taken back when nobody needs them.

mount(2) gets here before the kernel looks its source up, so the device need not be there yet. What takes longer than
the caller may wait goes on, and the next try joins it.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.prepare.before_umount import Clearing
from enforcer.daemon.prepare.commands import StepFailed
from enforcer.daemon.prepare.runs import Prepared, Runs
from enforcer.daemon.prepare.work import work_of
from enforcer.daemon.requests import callers
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.daemon.requests.stages.self_test import is_self_test
from enforcer.kernel.abi import EventKind
from enforcer.kernel.events import KernelEvent
from enforcer.linux.processes.trusted_programs import PREPARED_FOR
from enforcer.model.disks.resource import UseKind
from enforcer.model.intent import Caller, Effect, Intent, Source, Verdict
from enforcer.model.request_clock import step
from enforcer.policy.engine import Decision, PolicyVerdict
from enforcer.policy.prepare import NOWHERE, by_path, preparing
from enforcer.policy.rules import MAX_DEADLINE_S, Policy, Rule, RuleMode
from enforcer.util.clock import boot_ns
from enforcer.util.escape import for_terminal, from_bytes
from enforcer.util.redact import without_login

_ANSWER_S = 1.0  # for the stages that follow, or for the refusal
_APPEARS_S = MAX_DEADLINE_S  # for udev to make the node of a device that the last step has brought
_POLL_S = 0.1
MOUNT = 165  # arch/x86/entry/syscalls/syscall_64.tbl

Find = Callable[[Request], Awaitable[Verdict | None]]


class Preparation:
    """``find`` looks up what a request touches (``resolver.py``)."""

    def __init__(self, policy: CurrentPolicy, runs: Runs, find: Find, clearing: Clearing) -> None:
        self._policy, self._runs, self._find, self.clearing = policy, runs, find, clearing
        self._tasks = set[asyncio.Task[None]]()

    async def before(self, request: Request) -> Verdict | None:
        """Go on when everything is ready. A caller that works for a run never waits for one."""
        policy = self._policy.now
        if request.kind is not UseKind.MOUNT or not policy.index.preparing or is_self_test(request):
            return GO_ON
        await self._find(request)
        if request.found.scratch is not None:
            return GO_ON
        may = callers.may_mount(request.entry.tid)
        if may and self._runs.join_ready(request.number, callers.variable(request.entry.tid, PREPARED_FOR)):
            request.prepared = True
            await self._look_again(request)
            return GO_ON
        intent = by_path(request.intent)
        rule = preparing(policy, intent)
        if rule is None or not may or self._works_for_a_run(request.caller.unit, request.entry.tid):
            return GO_ON
        request.prepared = True
        names = {"source": os.fsdecode(request.entry.source), "target": os.fsdecode(request.entry.target)}
        if intent.device is not None:  # which the mount may name in any way, as by /dev/dm-3
            volumes = (alias.removeprefix("lv:") for alias in intent.device.aliases if alias.startswith("lv:"))
            names["volume"] = next(volumes, "")
        try:
            prepared = self._join(request.number, rule, names)
        except StepFailed as error:
            return _refusal(policy, rule, request, str(error))
        request.unfinished = rule.mode is RuleMode.ENFORCE and not prepared.ready
        trouble, again = await self._wait(request, prepared)
        request.unfinished = False
        if trouble:
            refusal = _refusal(policy, rule, request, trouble)
            return replace(refusal, errno=errno.EAGAIN) if refusal and again else refusal
        if warnings := "; ".join(prepared.run.warnings):
            await self.clearing.tell_caller(request.entry.tid, f"enforcer: warning: {warnings}")
        await self._look_again(request)
        return GO_ON

    def rule_for(self, source: str, target: str, fstype: str) -> Rule | None:
        """For ``enforcer mount``: the rule that has steps for this mount."""
        intent = Intent(0, UseKind.MOUNT, Caller(0, 0, 0, "mount"), fstype, for_terminal(source), for_terminal(target))
        return preparing(self._policy.now, by_path(intent))

    def by_hand(self, client: str, rule: Rule, source: str, target: str) -> Prepared:
        """Begin with it; the client waits as long as it takes. Raises StepFailed."""
        return self._join(client, rule, {"source": source, "target": target})

    def over(self, client: str, *, mounted: bool) -> None:
        """The client has mounted it, or wants it no more."""
        if mounted:
            self._runs.mounted_unseen(client)
        else:
            self._runs.stop(client)

    def _join(self, caller: object, rule: Rule, names: Mapping[str, str]) -> Prepared:
        """Raises StepFailed."""
        try:
            works = [work_of(step, names) for step in rule.prepare]
        except StepFailed as error:
            raise StepFailed(f"it cannot be prepared: {error}") from None
        what = for_terminal(names["target"] or without_login(names["source"]))
        return self._runs.join(caller, rule.id, what, works, undo_after_use=bool(rule.undo_after_use))

    def after(self, request: Request, verdict: Verdict) -> None:
        """What came of the request."""
        if not request.prepared:
            return
        if verdict.effect is Effect.REFUSE:
            self._runs.leave(request.number)
        elif request.found.dev is None and not request.found.source.startswith("/dev/"):
            self._runs.mounted_unseen(request.number)
        else:
            self._runs.permitted(request.number, request.found.dev or NOWHERE)

    def heard(self, event: KernelEvent) -> None:
        """An event of the kernel: a mount has ended, well or not, or a filesystem is gone."""
        if event.kind is EventKind.MOUNT_DONE:
            self._runs.mounted(event.intent, event.dev, failed=bool(event.error))
        elif event.kind is EventKind.SB_GONE:
            self._runs.gone(event.dev)
        elif event.kind is EventKind.NO_DEVICE and event.syscall_nr != MOUNT:  # mount(2) has waited here already
            task = asyncio.get_running_loop().create_task(self._for_the_next_try(event))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _for_the_next_try(self, event: KernelEvent) -> None:
        """fsconfig(2) has not found the device, so nobody waits. Whoever tries again finds it, or joins the run."""
        source, fstype = os.fsdecode(event.source), from_bytes(event.fstype)
        caller = callers.describe(
            event.tid, event.tgid, event.uid, event.comm, mount_ns=event.mount_ns, syscall_nr=event.syscall_nr
        )
        intent = by_path(Intent(0, UseKind.MOUNT, caller, fstype, for_terminal(source)))
        rule = preparing(self._policy.now, intent)
        if rule is None or self._works_for_a_run(caller.unit, event.tid):
            return
        try:
            prepared = self._join(event, rule, {"source": source, "target": ""})
        except StepFailed as error:
            said = str(error)
        else:
            self._runs.leave(event)  # it goes on without a caller
            steps, bring = ("step", "brings") if len(prepared.run.works) == 1 else ("steps", "bring")
            said = f"{len(prepared.run.works)} {steps} of rule {rule.id} {bring} it here; try again"
        await self.clearing.tell_caller(event.tid, f"enforcer: {without_login(intent.source)}: {said}")

    def _works_for_a_run(self, unit: str, tid: int) -> bool:
        return self._runs.belongs(unit) or callers.works_for_a_step(unit, tid)

    async def _wait(self, request: Request, prepared: Prepared) -> tuple[str, bool]:
        """Why the caller has to be refused, or ""; and whether it should try again."""
        assert prepared.task is not None
        named = None
        while True:
            if named != (at := max(1, prepared.run.at)):
                named = at
                step(("step {} of its preparation", at))  # not by its command, which may hold a secret
            left_s = (request.deadline_ns - boot_ns()) / 1e9 - _ANSWER_S
            await asyncio.wait({prepared.task}, timeout=min(_POLL_S, max(0.0, left_s)))
            if prepared.task.done() or left_s <= _POLL_S:
                break
        if prepared.task.done():
            return prepared.run.failure, False
        return f"it is still being prepared: {prepared.run.where}; try again", True

    async def _look_again(self, request: Request) -> None:
        """The device may just have come."""
        end_ns = min(request.deadline_ns - int(_ANSWER_S * 1e9), boot_ns() + int(_APPEARS_S * 1e9))
        while True:
            request.forget_found()
            await self._find(request)
            needs = request.found.source.startswith("/dev/") and request.found.dev is None
            if not needs or boot_ns() > end_ns:
                return
            step(("its prepared device to appear", None))
            await asyncio.sleep(_POLL_S)


def _refusal(policy: Policy, rule: Rule, request: Request, reason: str) -> Verdict | None:
    """Only a rule that enforces refuses for this."""
    if rule.mode is not RuleMode.ENFORCE:
        return GO_ON
    request.decision = Decision(
        PolicyVerdict.REFUSE, rule.mode, reason, rule=rule.id, errno=rule.errno, generation=policy.generation
    )
    return request.refuse(Source.PREPARE, reason)
