# SPDX-License-Identifier: GPL-2.0-or-later
"""Rules that no disk here reaches are found as by comparing every two rules for every disk."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import given, settings
from hypothesis import strategies as st
from policy_strategies import devices, policies

from enforcer.model.disks.resource import Device, DevNum, UseKind
from enforcer.policy.checks.disk_check import KnownDisks, check_against_disks
from enforcer.policy.checks.lint import check_reachable, conditions_covered
from enforcer.policy.checks.spellings import expand_masks
from enforcer.policy.match import MatchResult, any_mask_matches, match_device
from enforcer.policy.rules import Policy, Rule


@settings(max_examples=2 * settings.default.max_examples)
@given(policies, st.lists(devices(), min_size=1, max_size=3))
def test_a_rule_is_reported_if_others_decide_for_each_disk_that_it_names(some: Policy, disks: list[Device]) -> None:
    here = tuple(replace(disk, dev=DevNum(8, number)) for number, disk in enumerate(disks))
    rules = tuple(replace(rule, line=place) for place, rule in enumerate(some.rules, start=1))
    told = check_against_disks(replace(some, rules=rules), KnownDisks(here)).warnings
    lines = [warning.line for warning in told if "is never reached on this node" in warning.message]
    assert lines == [rule.line for rule in rules if is_hidden(rule, rules[: rule.line - 1], here)]


def is_hidden(rule: Rule, earlier: tuple[Rule, ...], here: tuple[Device, ...]) -> bool:
    """The answer of every earlier rule, for every use of every disk."""
    named = [disk for disk in here if not disk.system and is_named(disk, rule)]
    uses = [(disk, kind) for disk in named for kind in rule.on]
    return bool(uses) and not check_reachable(rule, earlier) and all(is_decided(rule, earlier, *use) for use in uses)


def is_named(disk: Device, rule: Rule) -> bool:
    names = (*disk.aliases, *(resource.lun for resource in disk.resources))
    return (
        any_mask_matches(expand_masks(rule.match.device)[0], names) and match_device(rule, disk) is not MatchResult.NO
    )


def is_decided(rule: Rule, earlier: tuple[Rule, ...], disk: Device, kind: UseKind) -> bool:
    return any(conditions_covered(each, rule, kind) and match_device(each, disk) is MatchResult.YES for each in earlier)
