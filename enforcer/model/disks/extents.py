# SPDX-License-Identifier: GPL-2.0-or-later
"""Extents: the sectors of a LUN that something covers.

A sector has 512 bytes, and they are counted from the start of the LUN.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import chain

#: (first sector, number of sectors), in order. No two touch. Empty: the sectors are not known.
Extents = tuple[tuple[int, int], ...]

_ONE = re.compile(r"([0-9]{1,19})\+([1-9][0-9]{0,18})")


def union(*parts: Iterable[tuple[int, int]]) -> Extents:
    """Merge extents, which may come in any order."""
    found: list[tuple[int, int]] = []
    for start, length in sorted(chain(*parts)):
        if found and start <= sum(found[-1]):
            first, before = found[-1]
            found[-1] = first, max(before, start + length - first)
        elif length:
            found.append((start, length))
    return tuple(found)


def size(extents: Extents) -> int:
    """Return the number of sectors."""
    return sum(length for _, length in extents)


def overlap(one: Extents, other: Extents) -> bool:
    """Return True if a sector is in both."""
    return size(union(one, other)) < size(one) + size(other)


def within(part: Extents, whole: Extents) -> bool:
    """Return True if every sector of ``part`` is in ``whole``."""
    return part == whole or union(part, whole) == whole


def show(extents: Extents) -> str:
    """Format extents, as in ``2048+8192 18432+8192``."""
    return " ".join(f"{start}+{length}" for start, length in extents)


def parse(text: str) -> Extents:
    """Read what :func:`show` wrote. Raises ValueError."""
    found = [_ONE.fullmatch(word) for word in text.split()]
    if None in found:
        raise ValueError("extents are written as START+LENGTH")
    return union((int(each[1]), int(each[2])) for each in found if each)
