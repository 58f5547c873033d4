# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the leases or uses that concern a stack."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Generic, TypeVar

from enforcer.daemon.homes.stacks import HeldStack
from enforcer.model.disks.resource import ResourceId, ResourceIndex
from enforcer.model.disks.volumes import is_change

_T = TypeVar("_T")


class UseIndex(Generic[_T]):
    """Finds leases or uses by stack. It omits leases for changes to a volume group, which use no stack."""

    def __init__(self, items: Iterable[tuple[ResourceId, _T]]) -> None:
        self._index = ResourceIndex((resource, item) for resource, item in items if not is_change(resource))

    def of_stack(self, stack: HeldStack) -> list[_T]:
        """List the items that overlap a resource of the stack, in the order in which they were given."""
        return self._index.overlapping(stack.resources)
