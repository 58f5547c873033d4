# SPDX-License-Identifier: GPL-2.0-or-later
"""Conflict records, by which a node publishes that it uses a resource leased to another.

A lease cannot express that: the store has rightly granted it to the other node. But the holder must learn of it,
because its filesystem is being destroyed, and nobody can see a mount of another kernel. So a node publishes, beside the
leases, each conflict that it cannot resolve by itself.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from enforcer.model.disks.resource import ResourceId


@dataclass(frozen=True, slots=True)
class DoubleUse:
    """A live use of a resource on ``node`` in this boot, while the lease is somebody else's."""

    node: str
    boot_id: str
    resource: ResourceId
    says: str  # one clause: "sda1 is mounted at /srv"; escaped by whoever shows it
    holders: tuple[str, ...]  # nodes that have the lease


class ConflictBoard(Protocol):
    """The conflicts that the nodes have published."""

    async def publish_conflicts(self, mine: Sequence[DoubleUse]) -> None:
        """Replace this node's whole list of conflicts.

        An empty list deletes the record. Raises StoreUnavailable.
        """

    async def read_conflicts(self) -> tuple[DoubleUse, ...]:
        """Read the conflicts of all nodes, except those of boots that are proven over.

        Raises StoreUnavailable.
        """


@runtime_checkable
class HasConflicts(Protocol):
    """A snapshot of a store that includes the conflict board."""

    def posted_conflicts(self) -> tuple[DoubleUse, ...]:
        """Return the conflicts, as ``ConflictBoard.read_conflicts`` does."""


@runtime_checkable
class HasConflictBoard(Protocol):
    """A lease store that has a conflict board."""

    def conflict_board(self) -> ConflictBoard:
        """Return this node's conflict board."""


class LocalConflictBoard:
    """In-memory board for a store of one node, or for one without a board.

    It returns only what this node has published.
    """

    def __init__(self) -> None:
        self._mine: tuple[DoubleUse, ...] = ()

    async def publish_conflicts(self, mine: Sequence[DoubleUse]) -> None:
        self._mine = tuple(mine)

    async def read_conflicts(self) -> tuple[DoubleUse, ...]:
        return self._mine
