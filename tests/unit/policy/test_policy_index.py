# SPDX-License-Identifier: GPL-2.0-or-later
"""The index of the rules changes no answer: each is the one that asking every rule gives."""

from __future__ import annotations

import copy
import pickle
from dataclasses import replace

from hypothesis import given, settings
from policy_samples import device, policy, rule
from policy_strategies import devices, facts, intents, policies

from enforcer.model.disks.resource import Device, ResourceId
from enforcer.model.intent import Intent
from enforcer.policy.checks.loops import decide_loop, loop_refusal_mode
from enforcer.policy.engine import PolicyFacts, decide, decide_guard, kernel_fstypes
from enforcer.policy.index import KnownValues, RuleIndex
from enforcer.policy.match import MatchResult, candidate_rules, match_rule
from enforcer.policy.rules import Match, Policy, Rule, as_audit_only

thorough = settings(max_examples=2 * settings.default.max_examples)


class EveryRule(RuleIndex):
    """Finds all rules, whatever is asked."""

    def __init__(self, rules: tuple[Rule, ...]) -> None:
        super().__init__(rules)
        self.rules = rules

    def candidates(self, known: KnownValues) -> list[Rule]:
        return list(self.rules)


class OneByOne(Policy):
    """A policy that asks every rule."""

    @property
    def index(self) -> RuleIndex:
        return EveryRule(self.rules)


def one_by_one(some: Policy) -> Policy:
    return OneByOne(some.rules, some.defaults, some.generation)


@settings(max_examples=4 * settings.default.max_examples)
@given(policies, intents())
def test_a_rule_is_left_out_only_if_it_does_not_match_or_repeats_an_earlier_one(some: Policy, asked: Intent) -> None:
    rules = [replace(each, id=str(place)) for place, each in enumerate(some.rules)]
    asks = [int(each.id) for each in candidate_rules(Policy(tuple(rules)), asked)]
    says = [(match_rule(each, asked), each.mode, each.verdict, each.multi_attached) for each in rules]
    assert asks == sorted(set(asks))
    for place in set(range(len(rules))) - set(asks):
        assert says[place][0] is MatchResult.NO or says[place] in [says[earlier] for earlier in asks if earlier < place]


@thorough
@given(policies, intents(), facts)
def test_a_decision_is_the_one_that_asking_every_rule_gives(some: Policy, asked: Intent, known: PolicyFacts) -> None:
    assert decide(some, asked, known) == decide(one_by_one(some), asked, known)
    if asked.device is not None:
        assert decide_loop(some, asked) == decide_loop(one_by_one(some), asked)


@thorough
@given(policies, devices(), facts)
def test_so_is_what_is_sent_to_the_kernel_for_a_device(some: Policy, dev: Device, known: PolicyFacts) -> None:
    assert decide_guard(some, dev, known) == decide_guard(one_by_one(some), dev, known)
    assert loop_refusal_mode(some, dev) is loop_refusal_mode(one_by_one(some), dev)


@given(policies)
def test_so_is_what_is_sent_to_the_kernel_for_types(some: Policy) -> None:
    types = ["", "ext4", "tmpfs", "proc"]
    assert kernel_fstypes(some, types) == kernel_fstypes(one_by_one(some), types)


def test_every_copy_of_a_policy_answers_as_it_does_and_is_equal() -> None:
    some = policy(rule("a", match=Match(device=("wwn-a",))), rule("b"))
    lun = device(ResourceId("wwn-a"))
    for other in (copy.copy(some), copy.deepcopy(some), pickle.loads(pickle.dumps(some)), replace(some)):
        assert other == some and hash(other) == hash(some)
        assert decide_guard(other, lun) == decide_guard(some, lun)
        assert other.rule("b") == some.rules[1] and other.rule("c") is None


def test_a_policy_with_other_rules_goes_by_these() -> None:
    some = policy(rule("a", match=Match(device=("wwn-a",))))
    lun = device(ResourceId("wwn-a"))
    assert decide_guard(some, lun).guarded
    assert not decide_guard(replace(some, rules=(), digest=""), lun).guarded
    assert decide_guard(as_audit_only(some), lun).audit
