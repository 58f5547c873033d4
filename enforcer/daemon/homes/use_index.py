# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the leases or uses that concern a stack, without a look at all others."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Generic, TypeVar

from enforcer.daemon.homes.stacks import HeldStack
from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import is_change

_T = TypeVar("_T")


class UseIndex(Generic[_T]):
    """Items by the resource that each is for. The lease of a change to a group is no use, and is left out."""

    def __init__(self, items: Iterable[tuple[ResourceId, _T]]) -> None:
        self._items: list[_T] = []
        self._at: dict[ResourceId, list[int]] = {}
        self._within: dict[ResourceId, list[int]] = {}
        for resource, item in items:
            if not is_change(resource):
                self._at.setdefault(resource, []).append(len(self._items))
                for whole in resource.with_ancestors():
                    self._within.setdefault(whole, []).append(len(self._items))
                self._items.append(item)

    def of_stack(self, stack: HeldStack) -> list[_T]:
        """List the items that overlap a resource of the stack, in their first order."""
        around = {whole for each in stack.resources for whole in each.with_ancestors()}
        found = {place for whole in around for place in self._at.get(whole, ())}
        found.update(place for each in stack.resources for place in self._within.get(each, ()))
        return [self._items[place] for place in sorted(found)]
