# SPDX-License-Identifier: GPL-2.0-or-later
"""Replay recorded requests against another policy, and collect the verdicts that would differ.

Only the policy is asked again. The answers of the lease store, the cluster manager and the disk come from the record.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields, replace
from functools import lru_cache

from enforcer.audit.history.scan import REFUSING_EFFECTS
from enforcer.audit.read import old_records
from enforcer.audit.read.line import Line, LineDevice
from enforcer.audit.read.record_filter import device_names
from enforcer.audit.record import MAX_ALIASES
from enforcer.model.disks.resource import Device, DevNum, ResourceId, UseKind
from enforcer.model.intent import Caller, Intent
from enforcer.policy.checks.loops import decide_loop
from enforcer.policy.engine import Decision, DeviceGuard, PolicyFacts, PolicyVerdict, apply_guard, decide, decide_guard
from enforcer.policy.match import MatchResult, match_device
from enforcer.policy.rules import RULE_USES, Policy, RuleMode
from enforcer.policy.words import spelling

_BY_THE_KERNEL = ("guard", "fail-mode")
_AFTER_THE_POLICY = ("store", "veto", "view", "cluster")
_WORDS = {each: spelling(each) for each in PolicyVerdict}
_USES = frozenset(map(str, RULE_USES))
_CACHE_SIZE = 1 << 14  # decisions
_DUMMY_DEV = DevNum(0, 0)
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
class JudgedFacts:
    """The ``judged`` object of enforcer.audit(5)."""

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
    """A record with the facts that the policy used. Older versions did not write those."""

    device: AttachedDevice | None = None
    judged: JudgedFacts | None = None


@dataclass(slots=True)
class VerdictChange:
    """Requests whose outcome would change in the same way.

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
class ReplayResult:
    """The result of a replay.

    ``older`` counts the records judged by less than the daemon knew, ``unjudged`` those with too few facts to judge.
    """

    judged: int = 0
    older: int = 0
    unjudged: int = 0
    changes: list[VerdictChange] = field(default_factory=list)


class Replayer:
    """Replays the records of any number of logs against a policy."""

    def __init__(self, policy: Policy) -> None:
        self._policy, self._found = policy, ReplayResult()
        self._changes: dict[tuple[str, ...], VerdictChange] = {}
        self._decide, self._device = (
            lru_cache(_CACHE_SIZE)(self._decide_uncached),
            lru_cache(_CACHE_SIZE)(self._rebuild_device),
        )
        self._by_caller = any(not rule.match.subject.is_empty for rule in policy.rules)
        self._by_target = any(rule.match.target for rule in policy.rules)
        self._by_transport = any(rule.match.transport for rule in policy.rules)

    def add(self, lines: list[JudgedLine]) -> None:
        """Add a batch of records."""
        for line in lines:
            if line.kind not in _USES or line.source == "caller-gone":
                continue
            if line.judged is not None:
                self._replay_line(line, line.judged, older=False)
            elif (line.rule or line.default) and line.source in ("policy", *_AFTER_THE_POLICY, *_BY_THE_KERNEL):
                self._replay_line(line, self._guess_facts(line), older=True)
            elif line.source in ("deadline", "prepare") or line.effect in REFUSING_EFFECTS:
                self._found.unjudged += 1

    def result(self) -> ReplayResult:
        """Return the result for all records so far."""
        return replace(self._found, changes=sorted(self._changes.values(), key=lambda each: -each.count))

    def decision(self, line: Line, judged: JudgedFacts) -> Decision:
        """Return the policy's decision for one record."""
        passed = judged.verdict == "permit"  # the mount of a local disk
        kind = "" if line.source in _BY_THE_KERNEL and not passed else line.kind
        mount = (line.fstype, line.source_path, line.target if self._by_target else "")
        by = line.caller
        caller_fields = (
            (by.uid, by.comm, by.exe, "", by.cgroup, by.unit) if self._by_caller else (0, "", "", "", "", "")
        )
        unproven = line.default == "multi_attached" and judged.verdict == "lease"  # no private disk gets this
        return self._decide(kind, mount, caller_fields, judged, line.device is not None, unproven)

    def _replay_line(self, line: JudgedLine, judged: JudgedFacts | None, *, older: bool) -> None:
        if judged is not None and self._by_transport and any(map(_lacks_transports, judged.devices)):
            judged, older = _with_transport(line, judged), True
        if judged is None:
            self._found.unjudged += 1
        else:
            self._found.older += older
            self._compare(line, judged)

    def _compare(self, line: Line, judged: JudgedFacts) -> None:
        self._found.judged += 1
        now = self.decision(line, judged)
        before = line.effect if line.effect in REFUSING_EFFECTS else judged.verdict
        after = _WORDS[now.action]
        if after == "lease" and judged.verdict != "lease":
            after = "needs-lease"
        elif after == "refuse" or (after == "lease" and line.effect in REFUSING_EFFECTS):
            after = "would-refuse" if now.mode is RuleMode.AUDIT else "refuse"
        if after != before:
            rules = (line.rule or line.default, now.rule or now.default)
            key = (before, after, *rules, line.kind, line.subject, line.caller.comm)
            change = self._changes.get(key) or self._changes.setdefault(key, VerdictChange(*key))
            change.count += 1
            change.last, change.event = max((change.last, change.event), (line.time, line.id))

    def _decide_uncached(
        self,
        kind: str,
        mount: tuple[str, str, str],
        caller_fields: tuple[int, str, str, str, str, str],
        judged: JudgedFacts,
        numbered: bool,
        unproven: bool,
    ) -> Decision:
        """Decide as ``daemon/requests/stages/policy_stage.py`` does, or without a ``kind`` as the guard does."""
        caller = Caller(0, 0, *caller_fields)
        dev = _DUMMY_DEV if numbered else None
        intent = Intent(0, UseKind(kind or "mount"), caller, *mount, dev=dev, source_cut=judged.source_cut)
        found = []
        for at, each in enumerate(judged.devices):
            device, facts, guarding = self._device(each, judged.alone, unproven)
            facts = facts if at else replace(facts, unresolved=judged.unresolved)
            intent = replace(intent, device=device)
            if kind == UseKind.LOOP:
                return decide_loop(self._policy, intent)
            decision = decide(self._policy, intent, facts) if kind else _PASSES
            found.append(apply_guard(decision, guarding, facts.unresolved or device.problem))
        if not found:
            return decide(self._policy, intent, PolicyFacts(unresolved=judged.unresolved))
        return max(found, key=lambda each: each.strictness)

    def _rebuild_device(
        self, recorded: JudgedDevice, alone: bool, unproven: bool
    ) -> tuple[Device, PolicyFacts, DeviceGuard]:
        twins, backing = (tuple((x[0], x[-1]) for x in pairs if x) for pairs in (recorded.twins, recorded.backing))
        device = Device(
            _DUMMY_DEV, "it", tuple(map(ResourceId.parse, recorded.resources)), recorded.aliases, system=recorded.system
        )
        device = replace(
            device, problem=recorded.problem, unidentified=recorded.unidentified, twins=twins, backing=backing
        )
        device = replace(device, transports=frozenset(recorded.transports))
        facts = PolicyFacts(frozenset(recorded.seen_by), recorded.problem, alone, unproven)
        return device, facts, decide_guard(self._policy, device, facts)

    def _guess_facts(self, line: Line) -> JudgedFacts | None:
        """Guess the judged facts of an older record.

        Return None if a name that it had no space for, or a fault of the disk, may have decided.
        """
        verdict = "lease" if line.source != "policy" else "refuse" if line.effect in REFUSING_EFFECTS else "permit"
        if line.default == "unknown" or (verdict == "refuse" and old_records.is_unresolved(line.reason)):
            return None
        device = line.device or LineDevice()
        if not device.name:
            return None if line.device else JudgedFacts(verdict)
        of_lvm = [name for name in device_names(line) if name.startswith(("vg:", "lv:", "/dev/"))]
        seen_by = ("another node",) if line.holder or line.default == "multi_attached" else ()
        recorded = JudgedDevice(device.resources, (*device.aliases, *of_lvm), seen_by)
        rule = self._policy.rule(line.rule) if len(device.aliases) >= MAX_ALIASES else None
        if rule is not None and match_device(rule, self._device(recorded, False, False)[0]) is MatchResult.NO:
            return None
        return JudgedFacts(verdict, devices=(recorded,))


def _lacks_transports(recorded: JudgedDevice) -> bool:
    return not recorded.transports and bool(recorded.resources or recorded.problem)


def _with_transport(line: JudgedLine, judged: JudgedFacts) -> JudgedFacts | None:
    """Complete an older record by ``attached_by``. None if that does not cover all of its devices."""
    first, *others = judged.devices
    word = line.device.attached_by if line.device else ""
    if others or not word or (first.problem and word == "local"):  # "local" also stood for "nobody can tell"
        return None
    # The decoder makes look-alikes of dataclasses, which replace() does not take.
    recorded = replace(JudgedDevice(*(getattr(first, each.name) for each in fields(JudgedDevice))), transports=(word,))
    return JudgedFacts(judged.verdict, judged.mode, (recorded,), judged.unresolved, judged.alone, judged.source_cut)
