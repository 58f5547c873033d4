# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the rules that may be about a request, without asking each of ten thousand.

A rule is filed under the masks of one of its conditions. It cannot match if none of them fits, so it is left out then.
Whether one that is found does match, ``enforcer.policy.match`` says as for any other rule.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Any

from enforcer.model.disks.resource import UseKind
from enforcer.policy.checks import spellings
from enforcer.policy.mask_table import MaskTable
from enforcer.policy.masks import has_wildcard
from enforcer.policy.rule import Rule, RuleVerdict

# A rule is filed under the first of these conditions that has only whole names, or else under the first that it has.
# Those that tell most rules apart come first.
CONDITIONS = ("device", "source", "target", "unit", "exe", "comm", "uid", "fstype", "transport")
LISTS = frozenset({"device", "source", "target", "fstype", "transport"})  # conditions with several masks

_FEW = 8  # so many masks of a rule are compared sooner than left out

#: For each condition the values that it is held against: several for a device, none if it cannot hold. None: not known.
KnownValues = Mapping[str, Collection[str] | None]


class RuleIndex:
    """An index of all rules of a policy."""

    __slots__ = ("_always", "_by_id", "_files", "has_copies", "preparing", "refuses_loops", "umounts")

    def __init__(self, rules: Iterable[Rule]) -> None:
        self._by_id: dict[str, Rule] = {}
        self._files: dict[str, _ConditionIndex] = {}
        self._always: dict[int, Rule] = {}  # the rules without such a condition, by their places
        self.preparing: dict[int, Rule] = {}  # the rules that have something done before a mount, by their places
        self.umounts: list[Rule] = []  # the rules about umounts
        self.refuses_loops = False
        self.has_copies = False
        for position, rule in enumerate(rules):
            self.has_copies |= rule.copy
            self.refuses_loops |= rule.verdict is RuleVerdict.REFUSE and UseKind.LOOP in rule.on
            if rule.prepare:
                self.preparing[position] = rule
            if rule.on_umount is not None:
                self.umounts.append(rule)
            self._by_id.setdefault(rule.id, rule)
            has = [name for name in CONDITIONS if _has_condition(rule, name)]
            condition = next((name for name in has if not _has_wildcards(rule, name)), has[0] if has else None)
            if condition is None:
                self._always[position] = rule
            else:
                self._files.setdefault(condition, _ConditionIndex(condition)).add(position, rule)

    def by_id(self, rule_id: str) -> Rule | None:
        """Return the first rule with that id."""
        return self._by_id.get(rule_id)

    def candidates(self, known: KnownValues) -> list[Rule]:
        """List the rules that may match, in their order.

        Of rules that must all decide alike, because the value that would distinguish them is not known, only the first
        is listed. A rule with many masks comes with only those that match.
        """
        found = dict(self._always)
        for condition, file in self._files.items():
            found |= file.find(known.get(condition))
        return [found[position] for position in sorted(found)]


class _ConditionIndex:
    """The rules that are filed under one condition."""

    def __init__(self, condition: str) -> None:
        self._condition = condition
        self._table: MaskTable[tuple[int, Rule, str]] = MaskTable()  # with the mask as it is written
        self._fitting = lru_cache(maxsize=2048)(self._lookup)  # a volume's activation and use ask for its nine names
        self._first_alike: dict[object, tuple[int, Rule]] = {}

    def add(self, position: int, rule: Rule) -> None:
        for mask, written in _masks(rule, self._condition):
            self._table.add(mask, (position, rule, written))
        if self._condition != "device":  # the names of a device are always known
            self._first_alike.setdefault(equivalence_key(rule, self._condition), (position, rule))

    def find(self, values: Collection[str] | None) -> dict[int, Rule]:
        """Return the rules with a mask that matches one of the values, by their positions."""
        if values is None:
            return dict(self._first_alike.values())
        found: dict[int, Rule] = {}
        fitting: dict[int, dict[str, None]] = {}
        for value in values:
            for position, rule, written in self._fitting(value):
                found[position] = rule
                fitting.setdefault(position, {})[written] = None
        return {position: self._with_matching_masks(rule, fitting[position]) for position, rule in found.items()}

    def _lookup(self, value: str) -> tuple[tuple[int, Rule, str], ...]:
        return tuple(self._table.matching(value))

    def _with_matching_masks(self, rule: Rule, fitting: Collection[str]) -> Rule:
        """Return the rule without the masks that do not match, if it has many."""
        if self._condition not in LISTS or len(getattr(rule.match, self._condition)) <= _FEW:
            return rule
        less: dict[str, Any] = {self._condition: tuple(fitting)}
        return replace(rule, match=replace(rule.match, **less))


def _has_condition(rule: Rule, condition: str) -> bool:
    """Return True if the condition names something. One that excludes a caller holds for most others."""
    if condition in LISTS:
        return bool(getattr(rule.match, condition))
    mask = getattr(rule.match.subject, condition)
    return mask is not None and not mask.negate


def _has_wildcards(rule: Rule, condition: str) -> bool:
    """Return True if a condition has a wildcard.

    A transport counts as one, because it distinguishes as few rules.
    """
    return condition == "transport" or any(has_wildcard(mask) for mask, _ in _masks(rule, condition))


def _masks(rule: Rule, condition: str) -> Iterator[tuple[str, str]]:
    """Yield the masks of a condition as they are compared, each with its form in the rule."""
    if condition == "device":
        for written in rule.match.device:
            meaning = spellings.interpret_mask(written)
            yield from ((mask, written) for mask in (*meaning.surely, *meaning.perhaps))
    elif condition in LISTS:
        yield from ((mask, mask) for mask in getattr(rule.match, condition))
    else:
        mask = str(getattr(rule.match.subject, condition))
        yield mask, mask


def equivalence_key(rule: Rule, condition: str = "") -> object:
    """Return a key of all that decides how strict a rule is, except for one condition.

    It is equal for two rules that decide alike.
    """
    match, others = rule.match, [name for name in CONDITIONS if name != condition]
    values = (tuple(getattr(match, name)) if name in LISTS else getattr(match.subject, name) for name in others)
    return frozenset(rule.on), rule.mode, rule.verdict, rule.multi_attached, *values
