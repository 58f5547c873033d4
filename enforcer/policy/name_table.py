# SPDX-License-Identifier: GPL-2.0-or-later
"""Many names in one table, so that a mask is compared only with those that begin or end like it."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator

from enforcer.policy.masks import ends, has_wildcard, pattern


class NameTable:
    """Names, sorted by how they begin and by how they end."""

    __slots__ = ("_backwards", "_names", "_sorted")

    def __init__(self, names: Iterable[str]) -> None:
        self._names = frozenset(names)
        self._sorted = sorted(self._names)
        self._backwards = sorted(name[::-1] for name in self._names)

    def fitting(self, mask: str) -> Iterator[str]:
        """The names that a mask fits, sorted."""
        if not has_wildcard(mask):
            yield from {mask} & self._names
            return
        head, end = ends(mask)
        fits = None if mask == f"{head}*" else pattern(mask).match
        near = self.beginning(head) if len(head) >= len(end) else self._ending(end)
        yield from (name for name in near if fits is None or fits(name))

    def beginning(self, head: str) -> Iterator[str]:
        """The names that begin with ``head``."""
        return _beginning(self._sorted, head)

    def _ending(self, end: str) -> Iterator[str]:
        return iter(sorted(name[::-1] for name in _beginning(self._backwards, end[::-1])))


def _beginning(texts: list[str], head: str) -> Iterator[str]:
    for place in range(bisect_left(texts, head), len(texts)):
        if not texts[place].startswith(head):
            return
        yield texts[place]
