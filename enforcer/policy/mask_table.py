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

from enforcer.policy.masks import covers, has_wildcard, literal_ends, pattern

Owner = TypeVar("Owner")


@dataclass(slots=True)
class _WildcardMask(Generic[Owner]):
    """One mask with wildcards."""

    mask: str
    fits: Callable[[str], object] | None  # None: it fits every text that begins like this
    owners: list[Owner] = field(default_factory=list)


class MaskTable(Generic[Owner]):
    """A table of fnmatch(3) masks, each with its owners."""

    __slots__ = ("_by_end", "_by_head", "_whole", "_wild")

    def __init__(self) -> None:
        self._whole: dict[str, list[Owner]] = {}
        self._wild: dict[str, _WildcardMask[Owner]] = {}
        self._by_head: _MasksByAffix[Owner] = _MasksByAffix()
        self._by_end: _MasksByAffix[Owner] = _MasksByAffix()

    def add(self, mask: str, owner: Owner) -> None:
        """Add an owner of this mask."""
        if not has_wildcard(mask):
            self._whole.setdefault(mask, []).append(owner)
            return
        if mask not in self._wild:
            head, end = literal_ends(mask)
            wild = self._wild[mask] = _WildcardMask(mask, None if mask == f"{head}*" else pattern(mask).match)
            if len(head) >= len(end):
                self._by_head.add(head, wild)
            else:
                self._by_end.add(end, wild)
        self._wild[mask].owners.append(owner)

    def matching(self, text: str) -> Iterator[Owner]:
        """Yield the owners of the masks that match the text; once for each such mask."""
        yield from self._whole.get(text, ())
        for length in self._by_head.lengths_in(text):
            yield from self._by_head.matching(text[:length], text)
        for length in self._by_end.lengths_in(text):
            yield from self._by_end.matching(text[-length:], text)

    def covering(self, mask: str) -> Iterator[Owner]:
        """Yield the owners of the masks that cover ``mask``, in the sense of ``masks.covers``."""
        if not has_wildcard(mask):
            yield from self.matching(mask)
            return
        begins = (f"{mask[:length]}*" for length in self._by_head.lengths_in(mask))
        for wide in dict.fromkeys((mask, *begins)):
            if wide in self._wild and covers(wide, mask):
                yield from self._wild[wide].owners


class _MasksByAffix(Generic[Owner]):
    """Masks by a text that they begin or end with."""

    __slots__ = ("_lengths", "_masks")

    def __init__(self) -> None:
        self._masks: dict[str, list[_WildcardMask[Owner]]] = {}
        self._lengths: list[int] = []  # of these texts, ascending

    def add(self, part: str, wild: _WildcardMask[Owner]) -> None:
        if len(part) not in self._lengths:
            insort(self._lengths, len(part))
        self._masks.setdefault(part, []).append(wild)

    def lengths_in(self, text: str) -> list[int]:
        """Return the lengths of the parts that are not longer than a text."""
        return self._lengths[: bisect_right(self._lengths, len(text))]

    def matching(self, part: str, text: str) -> Iterator[Owner]:
        """Yield the owners of the masks with this part that match the text."""
        for wild in self._masks.get(part, ()):
            if wild.fits is None or wild.fits(text):
                yield from wild.owners
