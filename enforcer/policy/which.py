# SPDX-License-Identifier: GPL-2.0-or-later
"""Why a use gets the verdict that it gets: the answer of every rule, with the condition that speaks against it."""

from __future__ import annotations

from dataclasses import dataclass, replace

from enforcer.model.disks.resource import UseKind
from enforcer.model.intent import Intent
from enforcer.policy.checks.loops import decide_loop
from enforcer.policy.engine import NO_FACTS, Decision, Facts, Guarding, decide, guards, under_guard
from enforcer.policy.match import Answer, conditions
from enforcer.policy.rules import Policy, Rule


@dataclass(frozen=True, slots=True)
class RuleAnswer:
    """What one rule says to a use."""

    rule: Rule
    matches: Answer
    because: tuple[str, ...] = ()  # keys of the conditions that do not hold, or that perhaps hold
    asked: bool = True  # False: an earlier rule has decided


@dataclass(frozen=True, slots=True)
class Judged:
    """The verdict on one use, and how it came about."""

    decision: Decision
    guarding: Guarding
    rules: tuple[RuleAnswer, ...]
    guarded_anyway: bool = False  # the rules alone would be milder, but another use or caller makes it a guarded device


def judge(policy: Policy, intent: Intent, facts: Facts = NO_FACTS) -> Judged:
    """Decide on a use of a device as the daemon does, and keep what each rule said."""
    assert intent.device is not None
    guarding = guards(policy, intent.device, facts)
    trouble = facts.unresolved or intent.device.problem
    opens = replace(intent, kind=UseKind.WRITE_OPEN) if intent.kind is UseKind.LOOP else intent
    by_rules = decide(policy, opens, facts)
    decision = under_guard(by_rules, guarding, trouble)
    if intent.kind is UseKind.LOOP and not intent.device.system:  # its device was opened for writing before
        decision = max(decide_loop(policy, intent), decision, key=lambda each: each.strictness)
    answers: list[RuleAnswer] = []
    asked = True
    for rule in policy.rules:
        found = list(conditions(rule, intent))
        worst = min(answer for _, answer in found)
        because = tuple(key for key, answer in found if answer is worst and worst is not Answer.YES)
        answers.append(RuleAnswer(rule, worst, because, asked))
        asked = asked and worst is not Answer.YES
    return Judged(decision, guarding, tuple(answers), decision.strictness > by_rules.strictness)
