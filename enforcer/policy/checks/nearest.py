# SPDX-License-Identifier: GPL-2.0-or-later
"""What somebody may have meant by a mask that fits no device: for "did you mean", never for a verdict."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from itertools import takewhile

from enforcer.policy.checks import spellings
from enforcer.policy.name_table import NameTable

_KIND = re.compile(r"wwn-0x|(?:eui|nvme|scsi|virtio|drbd|given)-|(?:vg|lv|serial|partuuid|partlabel):|/dev/mapper/")
_MOST_SLIPS = 2
_SHORTEST = 4  # characters that say something
_WHOLE_NUMBER = 16  # digits of a WWN, which are unmistakable also inside a word


def nearest(mask: str, names: Collection[str]) -> str:
    """A mask or name that fits one of ``names``, or "": other capitals, a * that was left out, or a name inside."""
    return KnownNames(names).nearest(mask)


def nearest_lun(meant: Collection[str], luns: Collection[str]) -> str:
    """Name the LUN that differs in the fewest characters, if they are few and no other LUN is as near; or ""."""
    slips = sorted((min(_slips(name, lun) for name in meant), lun) for lun in luns)
    if not slips or slips[0][0] > _MOST_SLIPS or (len(slips) > 1 and slips[1][0] == slips[0][0]):
        return ""
    return slips[0][1]


def _slips(one: str, other: str) -> int:
    """Count the wrong characters, or those of one piece that is missing or too much."""
    head = sum(takewhile(bool, map(str.__eq__, one, other)))
    tail = sum(takewhile(bool, map(str.__eq__, one[head:][::-1], other[head:][::-1])))
    return min(sum(map(str.__ne__, one, other)) + abs(len(one) - len(other)), max(len(one), len(other)) - head - tail)


class KnownNames:
    """Names that somebody may have meant, for many masks."""

    def __init__(self, names: Collection[str]) -> None:
        self._all = NameTable(names)
        self._kinds = NameTable(name for name in names if _KIND.match(name))
        self._by_value: dict[str, list[str]] = {}  # in small letters
        for name in names:
            if value := _value(name):
                self._by_value.setdefault(value.lower(), []).append(name)
        self._lengths = sorted({len(value) for value in self._by_value})

    def nearest(self, mask: str) -> str:
        """As the function of this name."""
        small = mask.lower()
        if small != mask and any(True for each in spellings.meaning(small).surely for _ in self._all.fitting(each)):
            return small
        if len(mask) >= _SHORTEST and not spellings.WILDCARD.search(mask):
            for start in spellings.meaning(mask).surely:
                if any(True for _ in self._kinds.beginning(start)):
                    return f"{mask}*"
        inside = [(len(_value(name)), name) for value, name in self._in(small) if _holds(small, value, name)]
        return max(inside, default=(0, ""))[1]

    def _in(self, text: str) -> Iterator[tuple[str, str]]:
        """The values that stand somewhere in a text, each with the names that have it."""
        for length in self._lengths:
            for start in range(len(text) - length + 1):
                value = text[start : start + length]
                for name in self._by_value.get(value, ()):
                    yield value, name


def _value(name: str) -> str:
    """A name without the word for its kind; "" for one that may mean another disk after the next boot."""
    kind = _KIND.match(name)
    return name[kind.end() :] if kind else ""


def _holds(text: str, value: str, name: str) -> bool:
    """True if ``value`` stands in ``text`` as a word of its own, or is so long that it cannot be chance."""
    if len(value) >= _WHOLE_NUMBER:
        return value in text
    joined = "a-z0-9" if name.startswith("serial:") else "a-z0-9_.+-"  # udev joins model and serial number by a _
    return len(value) >= _SHORTEST and bool(re.search(rf"(?<![{joined}]){re.escape(value)}(?![{joined}])", text))
