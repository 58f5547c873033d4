# SPDX-License-Identifier: GPL-2.0-or-later
"""Policy decisions, and the kernel tables that must agree with them. No clock, file or store.

``decide`` answers one intent; ``decide_guard`` and ``kernel_fstypes`` determine what the kernel may let through without
asking. They are three views of one walk over the rules, so that a device that some caller could be refused is guarded,
and a type that no rule names costs no upcall. A PERMIT for a guarded device (another caller would have been asked for a
lease) applies only to that request; the table stays as it is.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from enum import IntEnum

from enforcer.model.disks.disk_content import is_content_name
from enforcer.model.disks.resource import GIVE_A_NAME, Device, UseKind
from enforcer.model.fenced_nodes import FencedNodes
from enforcer.model.intent import Intent, Source
from enforcer.policy.match import (
    NETWORK_LIKE,
    MatchResult,
    candidate_rules,
    guards_a_part,
    match_device,
    match_rule,
    rules_for_device,
    rules_for_fstype,
)
from enforcer.policy.rules import (
    RULE_USES,
    FailMode,
    Implicit,
    MultiAttached,
    Policy,
    Rule,
    RuleMode,
    RuleVerdict,
)
from enforcer.policy.words import PolicyWord

MULTIPATH_TARGET = "multipath"  # drivers/md/dm-mpath.c; ``fstype`` of a dm-load intent is its target type


class PolicyVerdict(PolicyWord):
    """The policy's verdict on a request."""

    PERMIT = "pass"  # without a lease
    LEASE = "lease"  # permit it if the lease is ours
    REFUSE = "refuse"


@dataclass(frozen=True, slots=True)
class PolicyFacts:
    """Facts about the cluster that a decision needs in addition to the intent."""

    seen_by: frozenset[str] = frozenset()  # other nodes that see one of the LUNs
    unresolved: str = ""  # why part of what the use touches could not be resolved, or empty
    alone: bool = False  # no other node asks this lease store, so a name that only this node knows is enough
    unproven: bool = False  # one of the LUNs is not proven private
    pending: bool = False  # and the next round may prove it
    claimed_by: frozenset[str] = frozenset()  # other nodes that may use one of the LUNs without a lease
    uncompared: bool = False  # only its content can tell whether another node has one of the disks, and has not yet
    contested: bool = False  # and another node may have it

    @property
    def may_prove_private(self) -> bool:
        """True if the disk only waits for a round, or for its first reading."""
        return self.pending or (self.uncompared and not self.contested)


NO_FACTS = PolicyFacts()


@dataclass(frozen=True, slots=True)
class Decision:
    """The policy's decision. In mode audit a REFUSE is reported and let through."""

    action: PolicyVerdict
    mode: RuleMode
    reason: str  # one clause for people, without full stop
    source: Source = Source.POLICY
    rule: str = ""  # id of the rule that decided
    default: str = ""  # or the default: implicit, multi_attached, unknown
    errno: int = 0  # positive; 0 for PERMIT. For LEASE the errno of a refusal by the store
    wait_s: float = 0.0
    message: str = ""  # template for enforcer.policy.message.render, or empty
    multi_attached: bool | None = None  # other nodes see it: as known or stated, None if neither
    generation: int = 0
    nameless: bool = False  # refused because other nodes could not know the device by its name
    beside_writer: bool = False  # a reader needs no lease
    never_waits: bool = False  # its rule says wait = "0s"
    forbidden: bool = False  # refused because that is the rule's verdict, not for a fault of the device

    @property
    def strictness(self) -> int:
        """The sort key for candidates: enforced refusals last."""
        if self.action is PolicyVerdict.PERMIT:
            return 0
        return 1 + (self.action is PolicyVerdict.REFUSE) + 2 * (self.mode is RuleMode.ENFORCE)


@dataclass(frozen=True, slots=True)
class DeviceGuard:
    """The entry of one device in the kernel table."""

    guarded: bool
    errno: int = 0  # what the guard answers where there is no lease; positive
    audit: bool = False  # only report
    rule: str = ""
    default: str = ""
    reason: str = ""
    problem: str = ""  # why no lease of the device would keep other nodes off
    enforced_by: Rule | None = None  # the first rule that enforces, although a default may be stricter


class FstypeHandling(IntEnum):
    """The kernel's handling of a mount of a type without a device, as numbered in its table."""

    PERMIT = 1
    ASK = 2  # and permit when the daemon is dead
    ASK_REFUSE_DEAD = 3  # and refuse when the daemon is dead


def decide(policy: Policy, intent: Intent, facts: PolicyFacts = NO_FACTS) -> Decision:
    """Return the policy's decision on one intent. Never raises."""
    device = intent.device
    if intent.kind is UseKind.UMOUNT:
        return _permit(policy, "an umount gives back and is never refused")
    if device is not None and device.system:
        return _permit(policy, f"a system device is never guarded: {device.system}", Source.SYSTEM)
    if intent.kind is UseKind.DM_LOAD and intent.fstype == MULTIPATH_TARGET:
        return _permit(policy, "a multipath map is a carrier; what uses the map is asked for")
    if device is None and (intent.dev is not None or facts.unresolved):
        return _decide_unknown(policy, facts.unresolved or f"device {intent.dev} could not be described")
    candidates: list[Decision] = []
    in_part = False
    rules = candidate_rules(policy, intent)
    for rule in _rules_for_loop(rules, intent) if intent.kind is UseKind.LOOP else rules:
        answer = match_rule(rule, intent)
        if answer is not MatchResult.NO:
            candidates.append(_decide_by_rule(policy, rule, device, facts, intent.fstype))
        if answer is MatchResult.YES:
            break
        in_part = in_part or guards_a_part(rule, intent)
    else:
        default = _decide_by_default(policy, device, facts)
        if not (in_part and default.default == "multi_attached"):  # the rule's lease is for all disks of the stack
            candidates.append(default)
    return max(candidates, key=lambda decision: decision.strictness)  # the first of equals


def _rules_for_loop(rules: Iterable[Rule], intent: Intent) -> Iterator[Rule]:
    """Leave out each rule that lists only the writing open, if an earlier one has exempted that open."""
    opens, is_exempt = replace(intent, kind=UseKind.WRITE_OPEN), False
    for rule in rules:
        if UseKind.LOOP in rule.on or not is_exempt:
            yield rule
        is_exempt |= match_rule(rule, opens) is MatchResult.YES


def _permit(
    policy: Policy, reason: str, source: Source = Source.POLICY, *, rule: str = "", default: str = ""
) -> Decision:
    return Decision(
        PolicyVerdict.PERMIT, RuleMode.OFF, reason, source, rule=rule, default=default, generation=policy.generation
    )


def _decide_unknown(policy: Policy, why: str) -> Decision:
    if policy.defaults.unknown is Implicit.PERMIT:
        return _permit(policy, why, default="unknown")
    return Decision(
        PolicyVerdict.REFUSE,
        RuleMode.ENFORCE,
        why,
        default="unknown",
        errno=errno.EBUSY,
        generation=policy.generation,
    )


def _decide_by_rule(
    policy: Policy, rule: Rule, device: Device | None, facts: PolicyFacts, fstype: str = ""
) -> Decision:
    """Return the decision of a rule that is taken to match."""
    if rule.mode is RuleMode.OFF:
        return _permit(policy, f"rule {rule.id} is off", rule=rule.id)
    action, nameless = PolicyVerdict.REFUSE, False
    if rule.verdict is RuleVerdict.REFUSE:
        reason = f"rule {rule.id} refuses it"
    elif device is None:
        reason = f"{fstype or 'the type'} lies on no device that a lease could be taken of"
    elif _lease_problem(device, facts):
        reason = _lease_problem(device, facts)
    elif _may_be_shared(rule, device, facts):
        nameless = True
        why = f"{device.name} cannot be leased, because other nodes would know it by another name"
        reason = f"{why}: {device.unidentified}; {GIVE_A_NAME}"
    else:
        action = PolicyVerdict.LEASE
        reason = f"rule {rule.id} wants a lease"
    multi_attached = True if facts.seen_by else rule.multi_attached  # a fact beats a statement
    return Decision(
        action,
        rule.mode,
        reason,
        rule=rule.id,
        errno=rule.errno,
        wait_s=rule.wait_s,
        message=rule.message,
        multi_attached=multi_attached,
        generation=policy.generation,
        nameless=nameless,
        beside_writer=rule.read_beside_writer,
        never_waits=rule.never_waits,
        forbidden=rule.verdict is RuleVerdict.REFUSE,
    )


def _may_be_shared(rule: Rule, device: Device, facts: PolicyFacts) -> bool:
    """Return True if a rule covers a disk that other nodes may see, each by another name.

    A rule does so if it names the disk, or says that its disks are shared; ``multi_attached = false`` says not. A mask
    for everything names nothing: such a rule must not refuse the scratch disk of a virtual machine.
    """
    if not device.unidentified or facts.alone or rule.multi_attached is False:
        return False
    naming = (mask for mask in rule.match.device if mask.removeprefix("/dev/").strip("*?"))
    return bool(rule.multi_attached) or any(_mask_may_match(rule, mask, device) for mask in naming)


def _mask_may_match(rule: Rule, mask: str, device: Device) -> bool:
    """Return True if this mask of the rule may be why the rule matches the device."""
    return match_device(replace(rule, match=replace(rule.match, device=(mask,))), device) is not MatchResult.NO


def _lease_problem(device: Device, facts: PolicyFacts) -> str:
    """Return why no lease of the device can be taken, with its name, or ""."""
    if device.problem:
        return f"{_name(device)} cannot be resolved: {device.problem}"
    if facts.unresolved:
        return f"{_name(device)} touches what cannot be resolved: {facts.unresolved}"
    return ""


def _name(device: Device) -> str:
    return device.aliases[0] if device.aliases else device.name


def _decide_by_default(policy: Policy, device: Device | None, facts: PolicyFacts) -> Decision:
    """Return the decision where no rule surely matched."""
    defaults = policy.defaults
    if device is None:
        return _permit(policy, "no rule names a type without a device", default="implicit")
    by_content = any(is_content_name(each.lun) for each in device.resources)  # no rule could have named it before
    if facts.seen_by and (device.resources or device.problem):
        nodes = ", ".join(sorted(facts.seen_by))
        why = f"no rule matches, and {nodes} {'sees' if len(facts.seen_by) == 1 else 'see'} it too"
        if defaults.multi_attached is MultiAttached.PERMIT:
            return _permit(policy, why, default="multi_attached")
        problem = _lease_problem(device, facts)
        fenced = isinstance(facts.seen_by, FencedNodes)
        lease = (defaults.multi_attached is MultiAttached.LEASE or fenced or by_content) and not problem
        why = f"no rule matches, and only fenced nodes see it too: {nodes}" if fenced else why
        if lease and facts.claimed_by:
            lease, why = False, f"no rule matches, and {min(facts.claimed_by)} has claimed it as its private disk"
        return Decision(
            PolicyVerdict.LEASE if lease else PolicyVerdict.REFUSE,
            RuleMode.AUDIT if defaults.multi_attached is MultiAttached.AUDIT else RuleMode.ENFORCE,
            problem or why,
            default="multi_attached",
            errno=errno.EBUSY,
            multi_attached=True,
            generation=policy.generation,
        )
    if device.problem and (device.unidentified or not device.resources):
        return _decide_unknown(policy, _lease_problem(device, facts))  # a rule may mean this very LUN: nobody can tell
    if defaults.implicit is Implicit.REFUSE:
        return Decision(
            PolicyVerdict.REFUSE,
            RuleMode.ENFORCE,
            "no rule permits it",
            default="implicit",
            errno=errno.EPERM,
            generation=policy.generation,
        )
    is_unproven = facts.unproven or facts.uncompared or by_content
    if is_unproven and defaults.multi_attached in (MultiAttached.REFUSE, MultiAttached.LEASE):
        problem = _lease_problem(device, facts)
        if facts.uncompared and not problem:
            problem = "no rule matches, and it is not compared with the disks of the other nodes yet"
        return Decision(
            PolicyVerdict.REFUSE if problem else PolicyVerdict.LEASE,
            RuleMode.ENFORCE,
            problem or "no rule matches, and it is not proven private",
            default="multi_attached",
            errno=errno.EAGAIN if facts.pending or facts.uncompared else errno.EBUSY,
            generation=policy.generation,
        )
    return _permit(policy, "no rule matches", default="implicit")


def decide_guard(policy: Policy, device: Device, facts: PolicyFacts = NO_FACTS) -> DeviceGuard:
    """Return the kernel table's entry for one device, whoever may come to use it.

    Guarded as soon as some intent on it could be anything but PERMIT; audit only if none could be refused.
    """
    if device.system:
        return DeviceGuard(False, reason=f"a system device is never guarded: {device.system}")
    candidates = list(_possible_decisions(policy, device, facts))
    strictest = max(candidates, key=lambda decision: decision.strictness)
    if strictest.action is PolicyVerdict.PERMIT:
        return DeviceGuard(False, rule=strictest.rule, default=strictest.default, reason=strictest.reason)
    nameless = (each.reason for each in candidates if each.nameless and each.mode is strictest.mode)
    enforcing = (policy.rule(each.rule) for each in candidates if each.rule and each.mode is RuleMode.ENFORCE)
    return DeviceGuard(
        True,
        errno=strictest.errno,
        audit=strictest.mode is RuleMode.AUDIT,
        rule=strictest.rule,
        default=strictest.default,
        reason=strictest.reason,
        problem=next(nameless, ""),
        enforced_by=next(enforcing, None),
    )


def strictest_guard(found: Iterable[DeviceGuard | None]) -> DeviceGuard | None:
    """Choose among the guards of several maps. Returns None if none of them is guarded."""
    guarded = (each for each in found if each and each.guarded)
    return min(guarded, key=lambda each: (each.audit, each.enforced_by is None), default=None)


def guard_for_disk_of_map(of_map: DeviceGuard | None, of_disk: DeviceGuard) -> DeviceGuard:
    """Return how a disk is guarded for a table of this map.

    Only a rule of the map ends the trial of an audited disk. A default may guard the map just because the disk's own
    rule does not name it.
    """
    if of_map is None or not of_disk.guarded:
        return of_map or of_disk
    if of_disk.audit and (rule := of_map.enforced_by):
        by_rule = replace(of_map, errno=rule.errno, rule=rule.id, default="", reason=f"rule {rule.id} wants a lease")
        return of_map if of_map.rule else by_rule
    return of_disk


def is_left_to_multi_attached(policy: Policy, device: Device, facts: PolicyFacts) -> bool:
    """Return True if the default multi_attached decides some use of a device.

    A stricter rule may decide the others.
    """
    return not device.system and any(
        each.default == "multi_attached" for each in _possible_decisions(policy, device, facts)
    )


def copy_rule(policy: Policy, device: Device) -> Rule | None:
    """Find the rule that calls a device a copy.

    Only the first one counts that surely matches it and wants a lease.
    """
    reached = filter(None, (policy.rule(each.rule) for each in _possible_decisions(policy, device, NO_FACTS)))
    leasing = (rule for rule in reached if rule.mode is not RuleMode.OFF and rule.verdict is not RuleVerdict.REFUSE)
    first = next((rule for rule in leasing if match_device(rule, device) is MatchResult.YES), None)
    return first if first is not None and first.copy else None


def apply_guard(decision: Decision, guarding: DeviceGuard, problem: str = "") -> Decision:
    """Adjust the decision for one use to the device's entry in the kernel's table.

    A guarded device needs its lease for every use, also for those that no rule lists or that a rule lets pass.
    ``problem`` is why no lease can be taken.
    """
    problem = problem or guarding.problem
    if decision.action is PolicyVerdict.PERMIT and guarding.guarded:
        decision = replace(
            decision,
            action=PolicyVerdict.LEASE,
            mode=RuleMode.AUDIT if guarding.audit else RuleMode.ENFORCE,
            rule=guarding.rule,
            default=guarding.default,
            errno=guarding.errno or errno.EBUSY,
            reason=guarding.reason,
        )
    if decision.action is not PolicyVerdict.PERMIT and guarding.guarded and not guarding.audit:
        # another rule enforces on this device, so the guard will: the record has to say so
        decision = decision if decision.mode is RuleMode.ENFORCE else replace(decision, mode=RuleMode.ENFORCE)
    if decision.action is PolicyVerdict.LEASE and problem:
        decision = replace(decision, action=PolicyVerdict.REFUSE, reason=problem)
    return decision


def _possible_decisions(policy: Policy, device: Device, facts: PolicyFacts) -> Iterator[Decision]:
    """Yield every decision that some use of a device could get; at least one."""
    open_uses = set(RULE_USES)  # uses that no rule has surely decided yet
    for rule in rules_for_device(policy, device):
        about = match_device(rule, device)
        if about is MatchResult.NO or not rule.on & open_uses:
            continue
        yield _decide_by_rule(policy, rule, device, facts)
        if about is MatchResult.YES and not rule.is_narrow:
            open_uses -= rule.uses if UseKind.WRITE_OPEN in open_uses else rule.on
    if open_uses:
        yield _decide_by_default(policy, device, facts)


def kernel_fstypes(policy: Policy, nodev_types: Iterable[str]) -> dict[str, FstypeHandling]:
    """Return the handling of each type without a device, for the kernel table.

    ``nodev_types`` are those that /proc/filesystems marks nodev. The network-like ones are always in the answer, for
    their modules are loaded by the very mount that is asked about. A type that is not in the answer is asked.
    """
    return {fstype: _handling(policy, fstype) for fstype in sorted(NETWORK_LIKE.union(nodev_types))}


def _handling(policy: Policy, fstype: str) -> FstypeHandling:
    modes: set[RuleMode] = set()
    for rule in rules_for_fstype(policy, fstype):
        modes.add(rule.mode)
        if rule.match.subject.is_empty and not rule.match.target and not rule.match.source:
            break  # it surely decides: later rules never see this type
    if not modes - {RuleMode.OFF}:
        return FstypeHandling.PERMIT
    if RuleMode.ENFORCE in modes or policy.defaults.on_daemon_dead is FailMode.REFUSE:
        return FstypeHandling.ASK_REFUSE_DEAD
    return FstypeHandling.ASK
