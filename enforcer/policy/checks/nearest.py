# SPDX-License-Identifier: GPL-2.0-or-later
"""Suggest a name for a mask that matches no device: for "did you mean", never for a verdict."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from itertools import takewhile

from enforcer.policy.checks import spellings
from enforcer.policy.name_table import NameTable

_KIND = re.compile(r"wwn-0x|(?:eui|nvme|scsi|virtio|drbd|given)-|(?:vg|lv|serial|partuuid|partlabel):|/dev/mapper/")
_MAX_TYPOS = 2
_SHORTEST = 4  # characters that say something
_WHOLE_NUMBER = 16  # digits of a WWN, which are unmistakable also inside a word


def nearest(mask: str, names: Collection[str]) -> str:
    """Return a similar mask or name that matches one of ``names``, or "".

    It tries lower case, a missing *, and a name inside the mask.
    """
    return NameSuggester(names).nearest(mask)


def nearest_lun(meant: Collection[str], luns: Collection[str]) -> str:
    """Return the LUN that differs in the fewest characters, or "".

    They must be few, and no other LUN may be as near.
    """
    typos = sorted((min(_count_typos(name, lun) for name in meant), lun) for lun in luns)
    if not typos or typos[0][0] > _MAX_TYPOS or (len(typos) > 1 and typos[1][0] == typos[0][0]):
        return ""
    return typos[0][1]


def _count_typos(one: str, other: str) -> int:
    """Count the wrong characters, or those of one piece that is missing or too much."""
    head = sum(takewhile(bool, map(str.__eq__, one, other)))
    tail = sum(takewhile(bool, map(str.__eq__, one[head:][::-1], other[head:][::-1])))
    return min(sum(map(str.__ne__, one, other)) + abs(len(one) - len(other)), max(len(one), len(other)) - head - tail)


class NameSuggester:
    """Suggests names for many masks from one set of known names."""

    def __init__(self, names: Collection[str]) -> None:
        self._all = NameTable(names)
        self._kinds = NameTable(name for name in names if _KIND.match(name))
        self._by_value: dict[str, list[str]] = {}  # in small letters
        for name in names:
            if value := _value(name):
                self._by_value.setdefault(value.lower(), []).append(name)
        self._lengths = sorted({len(value) for value in self._by_value})

    def nearest(self, mask: str) -> str:
        """Return a similar mask or name, as the function :func:`nearest` does."""
        lowered = mask.lower()
        if lowered != mask and any(
            True for each in spellings.interpret_mask(lowered).surely for _ in self._all.matching(each)
        ):
            return lowered
        if len(mask) >= _SHORTEST and not spellings.WILDCARD.search(mask):
            for start in spellings.interpret_mask(mask).surely:
                if any(True for _ in self._kinds.starting_with(start)):
                    return f"{mask}*"
        inside = [
            (len(_value(name)), name)
            for value, name in self._values_in(lowered)
            if _contains_value(lowered, value, name)
        ]
        return max(inside, default=(0, ""))[1]

    def _values_in(self, text: str) -> Iterator[tuple[str, str]]:
        """Yield the values that occur in a text, each with the names that have it."""
        for length in self._lengths:
            for start in range(len(text) - length + 1):
                value = text[start : start + length]
                for name in self._by_value.get(value, ()):
                    yield value, name


def _value(name: str) -> str:
    """Return a name without its kind's prefix; "" if it may mean another disk after the next boot."""
    kind = _KIND.match(name)
    return name[kind.end() :] if kind else ""


def _contains_value(text: str, value: str, name: str) -> bool:
    """Return True if ``value`` is a whole word in ``text``, or is too long to be there by chance."""
    if len(value) >= _WHOLE_NUMBER:
        return value in text
    joined = "a-z0-9" if name.startswith("serial:") else "a-z0-9_.+-"  # udev joins model and serial number by a _
    return len(value) >= _SHORTEST and bool(re.search(rf"(?<![{joined}]){re.escape(value)}(?![{joined}])", text))
