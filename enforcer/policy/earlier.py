# SPDX-License-Identifier: GPL-2.0-or-later
"""Which of the rules before another one may decide in its place, found without comparing every two of them.

A rule decides for another one only if each of its conditions is as wide as the other's. So it is filed under one of
them, that which the fewest rules share, and is looked at only for rules that have this condition too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from enforcer.model.disks.resource import Device
from enforcer.policy.checks import spellings
from enforcer.policy.index import CONDITIONS, LISTS, all_but
from enforcer.policy.mask_table import MaskTable
from enforcer.policy.match import names_of
from enforcer.policy.rules import Rule


class EarlierRules:
    """The rules that were added so far. Of rules with the same conditions there is only the first."""

    def __init__(self, rules: Iterable[Rule]) -> None:
        """``rules`` are all that will be added."""
        self._shared = Counter(
            (name, mask) for rule in rules for name in CONDITIONS for mask in set(_masks(rule, name))
        )
        self._tables: dict[str, MaskTable[tuple[int, Rule]]] = {name: MaskTable() for name in CONDITIONS}
        self._always: list[tuple[int, Rule]] = []
        self._seen: dict[object, int] = {}

    def add(self, rule: Rule) -> None:
        """One more, behind the others."""
        place = len(self._seen)
        if self._seen.setdefault(all_but(rule), place) != place:
            return
        shared = {name: max(self._shared[name, mask] for mask in masks) for name, masks in _conditions(rule)}
        if not shared:
            self._always.append((place, rule))
            return
        rarest = min(shared, key=shared.__getitem__)
        for mask in _masks(rule, rarest):
            self._tables[rarest].add(mask, (place, rule))

    def before(self, rule: Rule, device: Device | None = None) -> list[Rule]:
        """Those that may decide all that ``rule`` is about, or all of it that is about one device, in their order."""
        found = dict(self._always)
        for name, masks in _conditions(rule):
            if name != "device":
                found.update(self._tables[name].covering(masks[0]))  # whoever covers all of them covers the first
            elif device is None:
                for mask in spellings.around(rule.match.device[0]):
                    found.update(self._tables[name].covering(mask))
        if device is not None:
            for text in names_of(device):
                found.update(self._tables["device"].fitting(text))
            for text in device.all_transports:
                found.update(self._tables["transport"].fitting(text))
        return [found[place] for place in sorted(found)]


def _conditions(rule: Rule) -> Iterator[tuple[str, list[str]]]:
    """The conditions that a rule has, with their masks."""
    for name in CONDITIONS:
        if masks := _masks(rule, name):
            yield name, masks


def _masks(rule: Rule, condition: str) -> list[str]:
    if condition == "device":
        return list(spellings.masks(rule.match.device)[0])
    if condition in LISTS:
        return list(getattr(rule.match, condition))
    mask = getattr(rule.match.subject, condition)
    return [] if mask is None else [str(mask)]
