# SPDX-License-Identifier: GPL-2.0-or-later
"""Judges recorded requests by another policy, and keeps what would have come out otherwise.

Only the policy is asked again. What the lease store, the cluster manager and the disk said is taken from the record.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields, replace
from functools import lru_cache

from enforcer.audit.history.scan import STOPPED
from enforcer.audit.read import old_records
from enforcer.audit.read.line import Line, LineDevice
from enforcer.audit.read.wanted import device_names
from enforcer.audit.record import MAX_ALIASES
from enforcer.model.disks.resource import Device, DevNum, ResourceId, UseKind
from enforcer.model.intent import Caller, Intent
from enforcer.policy.checks.loops import decide_loop
from enforcer.policy.engine import Decision, Facts, Guarding, PolicyVerdict, decide, guards, under_guard
from enforcer.policy.match import Answer, match_device
from enforcer.policy.rules import RULE_USES, Policy, RuleMode
from enforcer.policy.words import spelling

_BY_THE_KERNEL = ("guard", "fail-mode")
_AFTER_THE_POLICY = ("store", "veto", "view", "cluster")
_WORDS = {each: spelling(each) for each in PolicyVerdict}
_USES = frozenset(map(str, RULE_USES))
_KEPT = 1 << 14  # decisions
_SOME = DevNum(0, 0)
_PASSES = Decision(PolicyVerdict.PERMIT, RuleMode.OFF, "it is not guarded")


@dataclass(slots=True, unsafe_hash=True)
class JudgedDevice:
    """One of ``judged.devices`` in enforcer.audit(5)."""

    resources: tuple[str, ...] = ()
    aliases: tuple[str, ...] = ()
    seen_by: tuple[str, ...] = ()
    system: str = ""
    problem: str = ""
    unidentified: str = ""
    twins: tuple[tuple[str, ...], ...] = ()
    backing: tuple[tuple[str, ...], ...] = ()
    transports: tuple[str, ...] = ()


@dataclass(slots=True, unsafe_hash=True)
class Judged:
    """``judged`` in enforcer.audit(5)."""

    verdict: str = ""
    mode: str = ""
    devices: tuple[JudgedDevice, ...] = ()
    unresolved: str = ""
    alone: bool = False
    source_cut: bool = False


@dataclass(slots=True)
class AttachedDevice(LineDevice):
    """The device of a record, with the one transport that older versions wrote, too."""

    attached_by: str = ""


@dataclass(slots=True)
class JudgedLine(Line):
    """A record with what the policy went by. Older versions did not write that."""

    device: AttachedDevice | None = None
    judged: Judged | None = None


@dataclass(slots=True)
class Change:
    """Requests that would come out otherwise in one way.

    An outcome is ``permit``, ``lease`` (permitted with the lease), ``refuse``, ``would-refuse``, or ``needs-lease``:
    nobody asked for a lease then, so nobody knows whether it was free.
    """

    before: str
    after: str
    rule_before: str
    rule_after: str
    kind: str
    subject: str
    program: str
    count: int = 0
    last: str = ""
    event: str = ""


@dataclass(slots=True)
class Replay:
    """``older``: judged by less than the daemon knew. ``unjudged``: by too little to tell."""

    judged: int = 0
    older: int = 0
    unjudged: int = 0
    changes: list[Change] = field(default_factory=list)


class Replaying:
    """Takes the records of any number of logs."""

    def __init__(self, policy: Policy) -> None:
        self._policy, self._found = policy, Replay()
        self._changes: dict[tuple[str, ...], Change] = {}
        self._decide, self._device = lru_cache(_KEPT)(self._decided), lru_cache(_KEPT)(self._described)
        self._by_caller = any(not rule.match.subject.empty for rule in policy.rules)
        self._by_target = any(rule.match.target for rule in policy.rules)
        self._by_transport = any(rule.match.transport for rule in policy.rules)

    def take(self, lines: list[JudgedLine]) -> None:
        """The next records."""
        for line in lines:
            if line.kind not in _USES or line.source == "caller-gone":
                continue
            if line.judged is not None:
                self._take(line, line.judged, older=False)
            elif (line.rule or line.default) and line.source in ("policy", *_AFTER_THE_POLICY, *_BY_THE_KERNEL):
                self._take(line, self._guessed(line), older=True)
            elif line.source in ("deadline", "prepare") or line.effect in STOPPED:
                self._found.unjudged += 1

    def result(self) -> Replay:
        """Of all that was taken."""
        return replace(self._found, changes=sorted(self._changes.values(), key=lambda each: -each.count))

    def decision(self, line: Line, judged: Judged) -> Decision:
        """What the policy says of one record."""
        passed = judged.verdict == "permit"  # the mount of a local disk
        kind = "" if line.source in _BY_THE_KERNEL and not passed else line.kind
        mount = (line.fstype, line.source_path, line.target if self._by_target else "")
        by = line.caller
        who = (by.uid, by.comm, by.exe, "", by.cgroup, by.unit) if self._by_caller else (0, "", "", "", "", "")
        unproven = line.default == "multi_attached" and judged.verdict == "lease"  # no private disk gets this
        return self._decide(kind, mount, who, judged, line.device is not None, unproven)

    def _take(self, line: JudgedLine, judged: Judged | None, *, older: bool) -> None:
        if judged is not None and self._by_transport and any(map(_lacks_transports, judged.devices)):
            judged, older = _with_transport(line, judged), True
        if judged is None:
            self._found.unjudged += 1
        else:
            self._found.older += older
            self._compare(line, judged)

    def _compare(self, line: Line, judged: Judged) -> None:
        self._found.judged += 1
        now = self.decision(line, judged)
        before = line.effect if line.effect in STOPPED else judged.verdict
        after = _WORDS[now.action]
        if after == "lease" and judged.verdict != "lease":
            after = "needs-lease"
        elif after == "refuse" or (after == "lease" and line.effect in STOPPED):
            after = "would-refuse" if now.mode is RuleMode.AUDIT else "refuse"
        if after != before:
            rules = (line.rule or line.default, now.rule or now.default)
            key = (before, after, *rules, line.kind, line.subject, line.caller.comm)
            change = self._changes.get(key) or self._changes.setdefault(key, Change(*key))
            change.count += 1
            change.last, change.event = max((change.last, change.event), (line.time, line.id))

    def _decided(
        self,
        kind: str,
        mount: tuple[str, str, str],
        who: tuple[int, str, str, str, str, str],
        judged: Judged,
        numbered: bool,
        unproven: bool,
    ) -> Decision:
        """As ``daemon/requests/stages/policy_stage.py`` asks. Without a ``kind``, as the kernel's guard does."""
        caller = Caller(0, 0, *who)
        dev = _SOME if numbered else None
        intent = Intent(0, UseKind(kind or "mount"), caller, *mount, dev=dev, source_cut=judged.source_cut)
        found = []
        for at, each in enumerate(judged.devices):
            device, facts, guarding = self._device(each, judged.alone, unproven)
            facts = facts if at else replace(facts, unresolved=judged.unresolved)
            intent = replace(intent, device=device)
            if kind == UseKind.LOOP:
                return decide_loop(self._policy, intent)
            decision = decide(self._policy, intent, facts) if kind else _PASSES
            found.append(under_guard(decision, guarding, facts.unresolved or device.problem))
        if not found:
            return decide(self._policy, intent, Facts(unresolved=judged.unresolved))
        return max(found, key=lambda each: each.strictness)

    def _described(self, told: JudgedDevice, alone: bool, unproven: bool) -> tuple[Device, Facts, Guarding]:
        twins, backing = (tuple((x[0], x[-1]) for x in pairs if x) for pairs in (told.twins, told.backing))
        device = Device(_SOME, "it", tuple(map(ResourceId.parse, told.resources)), told.aliases, system=told.system)
        device = replace(device, problem=told.problem, unidentified=told.unidentified, twins=twins, backing=backing)
        device = replace(device, transports=frozenset(told.transports))
        facts = Facts(frozenset(told.seen_by), told.problem, alone, unproven)
        return device, facts, guards(self._policy, device, facts)

    def _guessed(self, line: Line) -> Judged | None:
        """From an older record. None if a name that it had no room for, or a fault of the disk, may have decided."""
        verdict = "lease" if line.source != "policy" else "refuse" if line.effect in STOPPED else "permit"
        if line.default == "unknown" or (verdict == "refuse" and old_records.is_unresolved(line.reason)):
            return None
        device = line.device or LineDevice()
        if not device.name:
            return None if line.device else Judged(verdict)
        of_lvm = [name for name in device_names(line) if name.startswith(("vg:", "lv:", "/dev/"))]
        seen_by = ("another node",) if line.holder or line.default == "multi_attached" else ()
        told = JudgedDevice(device.resources, (*device.aliases, *of_lvm), seen_by)
        rule = self._policy.rule(line.rule) if len(device.aliases) >= MAX_ALIASES else None
        if rule is not None and match_device(rule, self._device(told, False, False)[0]) is Answer.NO:
            return None
        return Judged(verdict, devices=(told,))


def _lacks_transports(told: JudgedDevice) -> bool:
    return not told.transports and bool(told.resources or told.problem)


def _with_transport(line: JudgedLine, judged: Judged) -> Judged | None:
    """Complete an older record by ``attached_by``. None if that cannot speak for all of its devices."""
    first, *others = judged.devices
    word = line.device.attached_by if line.device else ""
    if others or not word or (first.problem and word == "local"):  # "local" also stood for "nobody can tell"
        return None
    # The decoder makes look-alikes of dataclasses, which replace() does not take.
    told = replace(JudgedDevice(*(getattr(first, each.name) for each in fields(JudgedDevice))), transports=(word,))
    return Judged(judged.verdict, judged.mode, (told,), judged.unresolved, judged.alone, judged.source_cut)
