# SPDX-License-Identifier: GPL-2.0-or-later
"""An index of items by group, so that a query for one group need not scan all items."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Generic, TypeVar

Group = TypeVar("Group", bound=Hashable)
Item = TypeVar("Item", bound=Hashable)


class GroupIndex(Generic[Group, Item]):
    """Maps groups to their items. An item may be in several groups."""

    def __init__(self) -> None:
        self._items: dict[Group, dict[Item, None]] = {}
        self._groups: dict[Item, tuple[Group, ...]] = {}

    def put(self, item: Item, groups: Iterable[Group]) -> None:
        """Put the item into these groups, and remove it from all others."""
        wanted = tuple(dict.fromkeys(groups))
        if self._groups.get(item) == wanted:
            return
        self.drop(item)
        if wanted:
            self._groups[item] = wanted
        for group in wanted:
            self._items.setdefault(group, {})[item] = None

    def drop(self, item: Item) -> None:
        """Remove the item from all groups."""
        for group in self._groups.pop(item, ()):
            items = self._items[group]
            del items[item]
            if not items:
                del self._items[group]

    def items_in(self, group: Group) -> tuple[Item, ...]:
        """Return the items of one group, in the order in which they were added."""
        return tuple(self._items.get(group, ()))
