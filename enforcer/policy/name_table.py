# SPDX-License-Identifier: GPL-2.0-or-later
"""Many names in one table, so that a mask is compared only with those that begin or end like it."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator

from enforcer.policy.masks import has_wildcard, literal_ends, pattern


class NameTable:
    """Names, sorted by how they begin and by how they end."""

    __slots__ = ("_backwards", "_names", "_sorted")

    def __init__(self, names: Iterable[str]) -> None:
        self._names = frozenset(names)
        self._sorted = sorted(self._names)
        self._backwards = sorted(name[::-1] for name in self._names)

    def matching(self, mask: str) -> Iterator[str]:
        """Yield the names that a mask matches, sorted."""
        if not has_wildcard(mask):
            yield from {mask} & self._names
            return
        head, end = literal_ends(mask)
        fits = None if mask == f"{head}*" else pattern(mask).match
        near = self.starting_with(head) if len(head) >= len(end) else self._ending_with(end)
        yield from (name for name in near if fits is None or fits(name))

    def starting_with(self, head: str) -> Iterator[str]:
        """Yield the names that start with ``head``."""
        return _with_prefix(self._sorted, head)

    def _ending_with(self, end: str) -> Iterator[str]:
        return iter(sorted(name[::-1] for name in _with_prefix(self._backwards, end[::-1])))


def _with_prefix(texts: list[str], head: str) -> Iterator[str]:
    for position in range(bisect_left(texts, head), len(texts)):
        if not texts[position].startswith(head):
            return
        yield texts[position]
