# SPDX-License-Identifier: GPL-2.0-or-later
"""Items by the groups that they are in, so that who asks for one group does not look at all items."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Generic, TypeVar

Group = TypeVar("Group", bound=Hashable)
Item = TypeVar("Item", bound=Hashable)


class Index(Generic[Group, Item]):
    """An item may be in several groups."""

    def __init__(self) -> None:
        self._items: dict[Group, dict[Item, None]] = {}
        self._groups: dict[Item, tuple[Group, ...]] = {}

    def put(self, item: Item, groups: Iterable[Group]) -> None:
        """From now on the item is in these groups and in no others."""
        wanted = tuple(dict.fromkeys(groups))
        if self._groups.get(item) == wanted:
            return
        self.drop(item)
        if wanted:
            self._groups[item] = wanted
        for group in wanted:
            self._items.setdefault(group, {})[item] = None

    def drop(self, item: Item) -> None:
        """The item is in no group any more."""
        for group in self._groups.pop(item, ()):
            items = self._items[group]
            del items[item]
            if not items:
                del self._items[group]

    def of(self, group: Group) -> tuple[Item, ...]:
        """The items of one group, in the order in which they came to it."""
        return tuple(self._items.get(group, ()))
