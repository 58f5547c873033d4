# SPDX-License-Identifier: GPL-2.0-or-later
"""Find the earlier rules that may shadow a rule, without comparing every pair.

A rule decides for another one only if each of its conditions is as wide as the other's. So it is filed under one of
them, that which the fewest rules share, and is checked only for rules that have this condition too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from enforcer.model.disks.resource import Device
from enforcer.policy.checks import spellings
from enforcer.policy.index import CONDITIONS, LISTS, equivalence_key
from enforcer.policy.mask_table import MaskTable
from enforcer.policy.match import matchable_names
from enforcer.policy.rules import Rule


class EarlierRules:
    """The rules that were added so far. Of rules with the same conditions there is only the first."""

    def __init__(self, rules: Iterable[Rule]) -> None:
        """Prepare the index for ``rules``, which are all that will be added."""
        self._shared = Counter(
            (name, mask) for rule in rules for name in CONDITIONS for mask in set(_masks(rule, name))
        )
        self._tables: dict[str, MaskTable[tuple[int, Rule]]] = {name: MaskTable() for name in CONDITIONS}
        self._always: list[tuple[int, Rule]] = []
        self._seen: dict[object, int] = {}

    def add(self, rule: Rule) -> None:
        """Add a rule after the others."""
        position = len(self._seen)
        if self._seen.setdefault(equivalence_key(rule), position) != position:
            return
        shared = {name: max(self._shared[name, mask] for mask in masks) for name, masks in _conditions(rule)}
        if not shared:
            self._always.append((position, rule))
            return
        rarest = min(shared, key=shared.__getitem__)
        for mask in _masks(rule, rarest):
            self._tables[rarest].add(mask, (position, rule))

    def candidates_for(self, rule: Rule, device: Device | None = None) -> list[Rule]:
        """List, in order, the rules that may decide all that ``rule`` covers, or all of it for one device."""
        found = dict(self._always)
        for name, masks in _conditions(rule):
            if name != "device":
                found.update(self._tables[name].covering(masks[0]))  # whoever covers all of them covers the first
            elif device is None:
                for mask in spellings.implied_names(rule.match.device[0]):
                    found.update(self._tables[name].covering(mask))
        if device is not None:
            for text in matchable_names(device):
                found.update(self._tables["device"].matching(text))
            for text in device.all_transports:
                found.update(self._tables["transport"].matching(text))
        return [found[position] for position in sorted(found)]


def _conditions(rule: Rule) -> Iterator[tuple[str, list[str]]]:
    """Yield the conditions that a rule has, with their masks."""
    for name in CONDITIONS:
        if masks := _masks(rule, name):
            yield name, masks


def _masks(rule: Rule, condition: str) -> list[str]:
    if condition == "device":
        return list(spellings.expand_masks(rule.match.device)[0])
    if condition in LISTS:
        return list(getattr(rule.match, condition))
    mask = getattr(rule.match.subject, condition)
    return [] if mask is None else [str(mask)]
