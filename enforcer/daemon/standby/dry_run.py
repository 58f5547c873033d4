# SPDX-License-Identifier: GPL-2.0-or-later
"""Run another node's use through the stages that would judge it here.

None of those asks the store or a disk.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.requests.callers import SYSCALLS
from enforcer.daemon.requests.request import AskEntry, Request, Stage
from enforcer.daemon.requests.stages.policy_stage import PolicyStage
from enforcer.kernel.abi import AskFlag, Op
from enforcer.model.disks.resource import Device, UseKind
from enforcer.model.intent import Caller, Effect, Verdict
from enforcer.model.lease import Lease
from enforcer.model.mounted import GuardedMount
from enforcer.model.obstacles import Obstacle, ObstacleCause
from enforcer.policy.match import ON_A_DEVICE, any_mask_matches
from enforcer.policy.rule import ANYBODY, Match
from enforcer.policy.rules import Policy, RuleMode, RuleVerdict

_OPS = {UseKind.MOUNT: Op.SB_MOUNT, UseKind.DM_LOAD: Op.FILE_IOCTL}
_Widen = Callable[[Match], Match]
_SWAPON = next(number for number, name in SYSCALLS.items() if name == "swapon")


class _HolderUse(NamedTuple):
    """A holder's use of a disk.

    With ``is_guess``, the holder has not published it, so no type and no mount point counts.
    """

    kind: UseKind
    fstype: str = ""
    target: str = ""
    caller: Caller | None = None  # None if it is not known, and then any will do
    is_guess: bool = False


class DryRun:
    """Judges a made-up request for another node's use.

    ``outdated``: the stage for outdated stacks. ``mounts_of(lease)``: what its holder has mounted there.
    """

    def __init__(
        self,
        node: str,
        devices: Devices,
        policy: CurrentPolicy,
        outdated: Stage,
        mounts_of: Callable[[Lease], Awaitable[Sequence[GuardedMount]]],
    ) -> None:
        self._node, self._devices, self._policy = node, devices, policy
        self._outdated, self._mounts_of = outdated, mounts_of
        self._policy_of_stages = policy.now
        self._stages: dict[_Widen, PolicyStage] = {}

    async def obstacle(self, lease: Lease, candidates: Sequence[Device]) -> Obstacle | None:
        """Judge the holder's use of a resource on each candidate device. One that works is enough."""
        found = [await self._judge_device(device, lease) for device in candidates]
        return Obstacle.for_lease(lease, *found[0]) if found[0] and all(found) else None

    async def _judge_device(self, device: Device, lease: Lease) -> tuple[ObstacleCause, str, str] | None:
        if self._devices.other_nodes.facts(device, "").may_prove_private or device.late:
            return None  # a caller would wait for that
        use = _use_of(lease, device)
        refusal = await self._refusal(device, use)
        # An older use may be raw, and hosts of guests often refuse only mounts.
        if refusal and (not use.is_guess or await self._refusal(device, use._replace(kind=UseKind.WRITE_OPEN))):
            return refusal
        # A lease records only its first use, which may have been the fsck before a mount.
        may_be_mounted = lease.resource in device.resources and (use.is_guess or use.kind is not UseKind.MOUNT)
        if may_be_mounted and await self._refusal(device, _HolderUse(UseKind.MOUNT)):
            for mount in await self._mounts_of(lease):
                target = next(iter(mount.targets), "")
                if refusal := await self._refusal(device, _HolderUse(UseKind.MOUNT, mount.fstype, target)):
                    return refusal
        return None

    async def _refusal(self, device: Device, use: _HolderUse) -> tuple[ObstacleCause, str, str] | None:
        request, node = _request(device, use), self._node
        if verdict := await self._policy_stage(use).decide(request):
            is_refused = verdict.effect is Effect.REFUSE
            return (ObstacleCause.POLICY, f"on {node}, {verdict.reason}", self._remedy(verdict)) if is_refused else None
        if request.decision.mode is RuleMode.AUDIT:
            return None
        if verdict := await self._outdated(request):
            return ObstacleCause.OUTDATED, f"a stack on it is outdated on {node}", f"on {node}, {verdict.remedy}"
        objection = self._devices.other_nodes.names.objection(device)
        return objection and (ObstacleCause.POLICY, *objection)

    def _remedy(self, refusal: Verdict) -> str:
        rule = self._policy.now.rule(refusal.rule)
        reload = f"on {self._node}, then there: enforcer policy reload"
        if rule is not None and refusal.forbidden:
            return f"change rule {rule.id} in {rule.file}:{rule.line} {reload}"
        if refusal.remedy or refusal.default not in ("implicit", "multi_attached"):
            return f"on {self._node}: {refusal.remedy or 'enforcer doctor'}"
        return f"add a rule for it {reload}"

    def _policy_stage(self, use: _HolderUse) -> PolicyStage:
        policy = self._policy.now
        if policy is not self._policy_of_stages:
            self._policy_of_stages, self._stages = policy, {}
        widen = _any_mount if use.is_guess else _any_executable if use.caller else _any_caller
        if widen not in self._stages:
            self._stages[widen] = PolicyStage(CurrentPolicy(_most_permissive(policy, widen)), self._devices, tools=None)
        return self._stages[widen]


def _any_executable(match: Match) -> Match:
    """Widen a match to any executable, the only fact about its caller that a lease lacks."""
    return replace(match, subject=replace(match.subject, exe=None))


def _any_caller(match: Match) -> Match:
    return replace(match, subject=ANYBODY)


def _any_mount(match: Match) -> Match:
    """Widen a match to any caller, type and mount point.

    A rule that names only types without a device, such as NFS, must not come to mean every disk.
    """
    is_for_disks = match.needs_device or not match.fstype or any_mask_matches(match.fstype, ON_A_DEVICE)
    return replace(match, subject=ANYBODY, fstype=(), target=()) if is_for_disks else match


def _most_permissive(policy: Policy, widen: _Widen) -> Policy:
    """Widen the rules that may grant the use its lease. Leave out the others, if they are for some callers or uses."""
    rules = []
    for rule in policy.rules:
        match = widen(rule.match)
        if rule.verdict is not RuleVerdict.REFUSE and rule.mode is not RuleMode.OFF:
            rules.append(rule if match == rule.match else replace(rule, match=match))
        elif match == rule.match and match.subject.is_empty:
            rules.append(rule)
    return policy if tuple(rules) == policy.rules else replace(policy, rules=tuple(rules))


def _use_of(lease: Lease, device: Device) -> _HolderUse:
    if lease.resource not in device.resources:
        return _HolderUse(UseKind.DM_LOAD)  # the volume is not active here
    facts = lease.facts
    with contextlib.suppress(KeyError, ValueError):
        caller = Caller(0, 0, int(facts["uid"]), facts["comm"], cgroup="/", unit=facts.get("unit", ""))
        return _HolderUse(UseKind(facts["kind"]), facts.get("fstype", ""), facts.get("target", ""), caller)
    return _HolderUse(UseKind.MOUNT, is_guess=True)


def _request(device: Device, use: _HolderUse) -> Request:
    """Make the request of a caller that does not exist."""
    entry = AskEntry(
        op=_OPS.get(use.kind, Op.FILE_OPEN),
        number=0,
        tid=0,
        tgid=0,
        uid=0,
        start_ns=0,
        asked_ns=0,
        dev=device.dev,
        arg=0,
        cmd=0,
        syscall_nr=_SWAPON if use.kind is UseKind.SWAP else 0,
        mount_ns=0,
        flags=AskFlag(0),
        comm=b"",
        fstype=use.fstype.encode(errors="replace"),
        source=b"",
        target=use.target.encode(errors="replace"),
    )
    request = Request(entry, 0, 0, use.caller or Caller(0, 0, 0, ""), None)
    request.resolved = replace(request.resolved, device=device, problem=device.problem)
    return request
