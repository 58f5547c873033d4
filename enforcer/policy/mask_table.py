# SPDX-License-Identifier: GPL-2.0-or-later
"""Many masks in one table, so that a text is not compared with each of them.

A mask without wildcards is found by itself. Any other is found by what stands before its first wildcard or behind its
last one, whichever is longer: only if a text begins or ends like this, the mask is tried.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from enforcer.policy.masks import covers, ends, has_wildcard, pattern

Owner = TypeVar("Owner")


@dataclass(slots=True)
class _Wild(Generic[Owner]):
    """One mask with wildcards."""

    mask: str
    fits: Callable[[str], object] | None  # None: it fits every text that begins like this
    owners: list[Owner] = field(default_factory=list)


class MaskTable(Generic[Owner]):
    """Masks as fnmatch(3) has them, and who has each of them."""

    __slots__ = ("_by_end", "_by_head", "_whole", "_wild")

    def __init__(self) -> None:
        self._whole: dict[str, list[Owner]] = {}
        self._wild: dict[str, _Wild[Owner]] = {}
        self._by_head: _ByLength[Owner] = _ByLength()
        self._by_end: _ByLength[Owner] = _ByLength()

    def add(self, mask: str, owner: Owner) -> None:
        """One more that has this mask."""
        if not has_wildcard(mask):
            self._whole.setdefault(mask, []).append(owner)
            return
        if mask not in self._wild:
            head, end = ends(mask)
            wild = self._wild[mask] = _Wild(mask, None if mask == f"{head}*" else pattern(mask).match)
            if len(head) >= len(end):
                self._by_head.add(head, wild)
            else:
                self._by_end.add(end, wild)
        self._wild[mask].owners.append(owner)

    def fitting(self, text: str) -> Iterator[Owner]:
        """Who has a mask that fits the text; once for each such mask."""
        yield from self._whole.get(text, ())
        for length in self._by_head.lengths_in(text):
            yield from self._by_head.fitting(text[:length], text)
        for length in self._by_end.lengths_in(text):
            yield from self._by_end.fitting(text[-length:], text)

    def covering(self, mask: str) -> Iterator[Owner]:
        """Who has a mask that surely fits all that ``mask`` fits, in the sense of ``masks.covers``."""
        if not has_wildcard(mask):
            yield from self.fitting(mask)
            return
        begins = (f"{mask[:length]}*" for length in self._by_head.lengths_in(mask))
        for wide in dict.fromkeys((mask, *begins)):
            if wide in self._wild and covers(wide, mask):
                yield from self._wild[wide].owners


class _ByLength(Generic[Owner]):
    """Masks by a text that they begin or end with."""

    __slots__ = ("_lengths", "_masks")

    def __init__(self) -> None:
        self._masks: dict[str, list[_Wild[Owner]]] = {}
        self._lengths: list[int] = []  # of these texts, ascending

    def add(self, part: str, wild: _Wild[Owner]) -> None:
        if len(part) not in self._lengths:
            insort(self._lengths, len(part))
        self._masks.setdefault(part, []).append(wild)

    def lengths_in(self, text: str) -> list[int]:
        """The lengths of the parts that can stand in a text."""
        return self._lengths[: bisect_right(self._lengths, len(text))]

    def fitting(self, part: str, text: str) -> Iterator[Owner]:
        """Who has a mask with this part that fits the text."""
        for wild in self._masks.get(part, ()):
            if wild.fits is None or wild.fits(text):
                yield from wild.owners
