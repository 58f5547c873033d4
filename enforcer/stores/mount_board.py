# SPDX-License-Identifier: GPL-2.0-or-later
"""The board on which nodes publish their mounts, so that one node can show those of all.

No verdict depends on it. So a store may do without one, and its content may be some seconds old.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from enforcer.model.mounted import GuardedMount


@dataclass(frozen=True, slots=True)
class NodeMounts:
    """The mounts that one node has published."""

    boot_id: str
    mounts: tuple[GuardedMount, ...]


class MountBoard(Protocol):
    """The mounts that the nodes have published."""

    async def publish_mounts(self, mine: Mapping[str, GuardedMount]) -> None:
        """Publish all mounts of this node, by id.

        Only what has changed is written. Raises StoreUnavailable.
        """

    def mark_uncertain(self) -> None:
        """Note that published mounts may be lost, so that the next :meth:`publish_mounts` reads first."""

    async def read_mounts(self) -> Mapping[str, NodeMounts]:
        """Read the mounts of all nodes, by node.

        Nodes of versions that do not publish them are missing. Raises StoreUnavailable.
        """


@runtime_checkable
class HasMountBoard(Protocol):
    """A lease store that has a mount board."""

    def mount_board(self) -> MountBoard:
        """Return this node's mount board."""
