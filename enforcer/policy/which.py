# SPDX-License-Identifier: GPL-2.0-or-later
"""Explain a use's verdict: each rule's match result, with the conditions that fail."""

from __future__ import annotations

from dataclasses import dataclass, replace

from enforcer.model.disks.resource import UseKind
from enforcer.model.intent import Intent
from enforcer.policy.checks.loops import decide_loop
from enforcer.policy.engine import NO_FACTS, Decision, DeviceGuard, PolicyFacts, apply_guard, decide, decide_guard
from enforcer.policy.match import MatchResult, match_conditions
from enforcer.policy.rules import Policy, Rule


@dataclass(frozen=True, slots=True)
class RuleAnswer:
    """The result of matching one rule against a use."""

    rule: Rule
    matches: MatchResult
    because: tuple[str, ...] = ()  # keys of the conditions that do not hold, or that perhaps hold
    asked: bool = True  # False: an earlier rule has decided


@dataclass(frozen=True, slots=True)
class VerdictExplanation:
    """The verdict on one use, and how it came about."""

    decision: Decision
    guarding: DeviceGuard
    rules: tuple[RuleAnswer, ...]
    guarded_anyway: bool = False  # the rules alone would be milder, but another use or caller makes it a guarded device


def explain_verdict(policy: Policy, intent: Intent, facts: PolicyFacts = NO_FACTS) -> VerdictExplanation:
    """Decide on a use of a device as the daemon does, and keep each rule's result."""
    assert intent.device is not None
    guarding = decide_guard(policy, intent.device, facts)
    problem = facts.unresolved or intent.device.problem
    opens = replace(intent, kind=UseKind.WRITE_OPEN) if intent.kind is UseKind.LOOP else intent
    by_rules = decide(policy, opens, facts)
    decision = apply_guard(by_rules, guarding, problem)
    if intent.kind is UseKind.LOOP and not intent.device.system:  # its device was opened for writing before
        decision = max(decide_loop(policy, intent), decision, key=lambda each: each.strictness)
    answers: list[RuleAnswer] = []
    asked = True
    for rule in policy.rules:
        found = list(match_conditions(rule, intent))
        worst = min(answer for _, answer in found)
        because = tuple(key for key, answer in found if answer is worst and worst is not MatchResult.YES)
        answers.append(RuleAnswer(rule, worst, because, asked))
        asked = asked and worst is not MatchResult.YES
    return VerdictExplanation(decision, guarding, tuple(answers), decision.strictness > by_rules.strictness)
