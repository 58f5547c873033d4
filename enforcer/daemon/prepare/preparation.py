# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs the steps of a rule before a mount is judged, and undoes them when no longer needed.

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
from enforcer.daemon.prepare.before_umount import UmountClearer
from enforcer.daemon.prepare.commands import StepFailed
from enforcer.daemon.prepare.runs import PreparationRuns, SharedRun
from enforcer.daemon.prepare.step_commands import commands_for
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
from enforcer.policy.prepare import ABSENT_DEV, find_prepare_rule, with_device_from_path
from enforcer.policy.rules import MAX_DEADLINE_S, Policy, Rule, RuleMode
from enforcer.util.clock import boot_ns
from enforcer.util.escape import for_terminal, from_bytes
from enforcer.util.redact import without_login

_ANSWER_S = 1.0  # for the stages that follow, or for the refusal
_APPEARS_S = MAX_DEADLINE_S  # for udev to make the node of a device that the last step has brought
_POLL_S = 0.1
NR_MOUNT = 165  # arch/x86/entry/syscalls/syscall_64.tbl

ResolveRequest = Callable[[Request], Awaitable[Verdict | None]]


class MountPreparation:
    """Runs the preparation steps of mounts.

    ``find`` resolves what a request touches (``resolver.py``).
    """

    def __init__(
        self, policy: CurrentPolicy, runs: PreparationRuns, find: ResolveRequest, umount_clearer: UmountClearer
    ) -> None:
        self._policy, self._runs, self._find, self.umount_clearer = policy, runs, find, umount_clearer
        self._tasks = set[asyncio.Task[None]]()

    async def before(self, request: Request) -> Verdict | None:
        """Run the rule's steps, and go on when all is ready.

        A caller that works for a run never waits for one.
        """
        policy = self._policy.now
        if request.kind is not UseKind.MOUNT or not policy.index.preparing or is_self_test(request):
            return GO_ON
        await self._find(request)
        if request.resolved.scratch is not None:
            return GO_ON
        may_mount = callers.may_mount(request.entry.tid)
        if may_mount and self._runs.join_ready(request.number, callers.read_env(request.entry.tid, PREPARED_FOR)):
            request.prepared = True
            await self._resolve_again(request)
            return GO_ON
        intent = with_device_from_path(request.intent)
        rule = find_prepare_rule(policy, intent)
        if rule is None or not may_mount or self._belongs_to_run(request.caller.unit, request.entry.tid):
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
        failure, should_retry = await self._wait(request, prepared)
        request.unfinished = False
        if failure:
            refusal = _refusal(policy, rule, request, failure)
            return replace(refusal, errno=errno.EAGAIN) if refusal and should_retry else refusal
        if warnings := "; ".join(prepared.run.warnings):
            await self.umount_clearer.notify_caller(request.entry.tid, f"enforcer: warning: {warnings}")
        await self._resolve_again(request)
        return GO_ON

    def rule_for(self, source: str, target: str, fstype: str) -> Rule | None:
        """Return the rule that has steps for this mount, for ``enforcer mount``."""
        intent = Intent(0, UseKind.MOUNT, Caller(0, 0, 0, "mount"), fstype, for_terminal(source), for_terminal(target))
        return find_prepare_rule(self._policy.now, with_device_from_path(intent))

    def start_for_client(self, client: str, rule: Rule, source: str, target: str) -> SharedRun:
        """Start the steps for a client, which waits as long as they take. Raises StepFailed."""
        return self._join(client, rule, {"source": source, "target": target})

    def finish_for_client(self, client: str, *, mounted: bool) -> None:
        """Record that the client has mounted the filesystem, or no longer wants it."""
        if mounted:
            self._runs.on_deviceless_mount(client)
        else:
            self._runs.stop(client)

    def _join(self, caller: object, rule: Rule, names: Mapping[str, str]) -> SharedRun:
        """Start or join the run of a rule's steps. Raises StepFailed."""
        try:
            works = [commands_for(step, names) for step in rule.prepare]
        except StepFailed as error:
            raise StepFailed(f"it cannot be prepared: {error}") from None
        subject = for_terminal(names["target"] or without_login(names["source"]))
        return self._runs.join(caller, rule.id, subject, works, undo_after_use=bool(rule.undo_after_use))

    def after(self, request: Request, verdict: Verdict) -> None:
        """Pass the verdict of a prepared request on to its run."""
        if not request.prepared:
            return
        if verdict.effect is Effect.REFUSE:
            self._runs.leave(request.number)
        elif request.resolved.dev is None and not request.resolved.source.startswith("/dev/"):
            self._runs.on_deviceless_mount(request.number)
        else:
            self._runs.on_permit(request.number, request.resolved.dev or ABSENT_DEV)

    def on_event(self, event: KernelEvent) -> None:
        """Handle a kernel event: a mount has succeeded or failed, or a filesystem is gone."""
        if event.kind is EventKind.MOUNT_DONE:
            self._runs.on_mount_done(event.intent, event.dev, failed=bool(event.error))
        elif event.kind is EventKind.SB_GONE:
            self._runs.on_unmounted(event.dev)
        elif event.kind is EventKind.NO_DEVICE and event.syscall_nr != NR_MOUNT:  # mount(2) has waited here already
            task = asyncio.get_running_loop().create_task(self._prepare_for_next_try(event))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _prepare_for_next_try(self, event: KernelEvent) -> None:
        """Start the steps after fsconfig(2) has not found the device, so that no caller waits.

        The next try finds the device, or joins the run.
        """
        source, fstype = os.fsdecode(event.source), from_bytes(event.fstype)
        caller = callers.read_caller(
            event.tid, event.tgid, event.uid, event.comm, mount_ns=event.mount_ns, syscall_nr=event.syscall_nr
        )
        intent = with_device_from_path(Intent(0, UseKind.MOUNT, caller, fstype, for_terminal(source)))
        rule = find_prepare_rule(self._policy.now, intent)
        if rule is None or self._belongs_to_run(caller.unit, event.tid):
            return
        try:
            prepared = self._join(event, rule, {"source": source, "target": ""})
        except StepFailed as error:
            message = str(error)
        else:
            self._runs.leave(event)  # it goes on without a caller
            steps, bring = ("step", "brings") if len(prepared.run.steps) == 1 else ("steps", "bring")
            message = f"{len(prepared.run.steps)} {steps} of rule {rule.id} {bring} it here; try again"
        await self.umount_clearer.notify_caller(event.tid, f"enforcer: {without_login(intent.source)}: {message}")

    def _belongs_to_run(self, unit: str, tid: int) -> bool:
        return self._runs.is_step_unit(unit) or callers.is_preparation_process(unit, tid)

    async def _wait(self, request: Request, prepared: SharedRun) -> tuple[str, bool]:
        """Wait for the run. Return the reason for a refusal, or "", and whether the caller should retry."""
        assert prepared.task is not None
        named = None
        while True:
            if named != (at := max(1, prepared.run.step_number)):
                named = at
                step(("step {} of its preparation", at))  # not by its command, which may hold a secret
            left_s = (request.deadline_ns - boot_ns()) / 1e9 - _ANSWER_S
            await asyncio.wait({prepared.task}, timeout=min(_POLL_S, max(0.0, left_s)))
            if prepared.task.done() or left_s <= _POLL_S:
                break
        if prepared.task.done():
            return prepared.run.failure, False
        return f"it is still being prepared: {prepared.run.progress}; try again", True

    async def _resolve_again(self, request: Request) -> None:
        """Resolve the request again, because its device may just have appeared."""
        end_ns = min(request.deadline_ns - int(_ANSWER_S * 1e9), boot_ns() + int(_APPEARS_S * 1e9))
        while True:
            request.reset_resolved()
            await self._find(request)
            needs = request.resolved.source.startswith("/dev/") and request.resolved.dev is None
            if not needs or boot_ns() > end_ns:
                return
            step(("its prepared device to appear", None))
            await asyncio.sleep(_POLL_S)


def _refusal(policy: Policy, rule: Rule, request: Request, reason: str) -> Verdict | None:
    """Return the refusal for a failed preparation. Only a rule in mode enforce refuses for that."""
    if rule.mode is not RuleMode.ENFORCE:
        return GO_ON
    request.decision = Decision(
        PolicyVerdict.REFUSE, rule.mode, reason, rule=rule.id, errno=rule.errno, generation=policy.generation
    )
    return request.refuse(Source.PREPARE, reason)
