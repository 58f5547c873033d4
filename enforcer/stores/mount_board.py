# SPDX-License-Identifier: GPL-2.0-or-later
"""Where nodes tell each other what they have mounted, for people who ask one node about all of them.

No verdict goes by it. So a store may do without such a place, and what stands there may be some seconds old.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from enforcer.model.mounted import GuardedMount


@dataclass(frozen=True, slots=True)
class NodeMounts:
    """What one node has told of itself."""

    boot_id: str
    mounts: tuple[GuardedMount, ...]


class MountBoard(Protocol):
    """What nodes have written down of themselves."""

    async def post(self, mine: Mapping[str, GuardedMount]) -> None:
        """This node's mounts, whole, by id. Only what has changed is written. Raises StoreUnavailable."""

    def doubt(self) -> None:
        """What was written may be lost: the next :meth:`post` looks."""

    async def read(self) -> Mapping[str, NodeMounts]:
        """Everybody's, by node. Nodes of versions that do not tell are missing. Raises StoreUnavailable."""


@runtime_checkable
class HasMountBoard(Protocol):
    """A lease store with a place for it."""

    def mount_board(self) -> MountBoard:
        """Where this node reads and writes."""
