# SPDX-License-Identifier: GPL-2.0-or-later
"""Decodes only the records of a document that have changed since its last read. No I/O.

sanlock and Kubernetes keep many records in one document, and a grant changes one of them. A record is recognised by its
whole content. So the result never depends on the earlier read, on the writer or on a restore.
"""

from __future__ import annotations

import marshal
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

T = TypeVar("T")
_BY_CONTENT = 2  # later formats of marshal also depend on which objects are shared


@dataclass(slots=True)
class _CacheEntry(Generic[T]):
    value: T
    record: Any
    encoded: Any = None


class DecodeCache(Generic[T]):
    """The decoded ``values`` of one read.

    Later reads share them, so nobody may change them.
    """

    def __init__(self) -> None:
        self.values: list[T] = []
        self._by_content: dict[object, _CacheEntry[T]] = {}
        self._by_id: dict[int, _CacheEntry[T]] = {}

    def decode_next(self, decode: Callable[..., T], calls: Iterable[tuple[Any, ...]]) -> DecodeCache[T]:
        """Decode another read. ``calls``: the arguments of ``decode`` for each record, which is the last of them."""
        made: DecodeCache[T] = DecodeCache()
        for arguments in calls:
            try:
                content: object = marshal.dumps(arguments, _BY_CONTENT)  # unlike ==, it distinguishes 1 from true
            except ValueError:  # no plain JSON
                content = object()
            entry = self._by_content.get(content) or _CacheEntry(decode(*arguments), arguments[-1])
            made.values.append(entry.value)
            made._by_content[content] = entry
            made._by_id[id(entry.value)] = entry
        return made

    def records(self, values: Iterable[T]) -> list[Any]:
        """List the record that each value was decoded from, or None if it is not of this read."""
        return [entry.record if (entry := self._by_id.get(id(x))) and entry.value is x else None for x in values]

    def encoded(self, encode: Callable[[T], Any], values: Iterable[T]) -> list[Any]:
        """Encode values, and those of this read only once. ``encode`` must always be the same."""
        found = []
        for value in values:
            entry = self._by_id.get(id(value))
            if entry is None or entry.value is not value:
                entry = _CacheEntry(value, None)
            entry.encoded = entry.encoded or encode(value)
            found.append(entry.encoded)
        return found
