# SPDX-License-Identifier: GPL-2.0-or-later
"""The read-only interface to a cluster manager, as far as a verdict may depend on it.

A view is no lease store: it cannot compare and set. So beside a lease store it may only object (no quorum, the resource
runs elsewhere, a fencing is not confirmed), and confirm that a node was fenced. Where there is no store for several
nodes, it may also vouch for the use by which the manager itself starts a resource of its own, because the manager has
then ensured that nobody else has it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Protocol

from enforcer.model.disks.resource import DevNum, ResourceId, UseKind


class Quorum(StrEnum):
    """The quorum of this node's side of the cluster."""

    HELD = "held"
    LOST = "lost"
    UNKNOWN = "unknown"  # there is a cluster manager and it does not say: object
    NONE = "none"  # there is no cluster manager: no objection


class OpinionKind(StrEnum):
    """The kind of a view's opinion on one use."""

    OBJECTS = "objects"
    NO_OBJECTION = "no objection"  # the lease store decides
    VOUCHES = "vouches"  # the manager's own agent is at work: a permit needs no store for several nodes


class StorageTool(StrEnum):
    """A program of the host that changes storage while it is in use."""

    LVM = "LVM"
    CRYPTSETUP = "cryptsetup"
    OTHER = "a storage tool"  # such as resize2fs


@dataclass(frozen=True, slots=True)
class Opinion:
    """A view's opinion on one use.

    ``reason`` is one clause, ``holder`` the node that has the resource, if the view knows.
    """

    kind: OpinionKind
    reason: str
    remedy: str = ""
    holder: str = ""
    resource: str = ""  # what the manager calls it
    members: tuple[str, ...] = field(default=(), compare=False, repr=False)  # the names of the cluster's nodes
    by_volume: bool = False  # the manager does not move the volume group as a whole
    may_pass: bool = field(default=False, compare=False)  # it objects for an election, a join or a fencing
    is_for_agent: bool = field(default=False, compare=False)  # a refusal fails the start or stop of a resource
    needs_store: bool = field(default=False, compare=False)  # it objects only for lack of a shared lease store

    @property
    def objects(self) -> bool:
        """True if the use must be refused."""
        return self.kind is OpinionKind.OBJECTS


@dataclass(frozen=True, slots=True)
class UseQuery:
    """A use of a device on which the view's opinion is requested.

    ``running``: it is in use on this node already, since before anybody asked.
    """

    dev: DevNum | None
    resources: tuple[ResourceId, ...]
    aliases: tuple[str, ...] = ()
    kind: UseKind = UseKind.MOUNT
    running: bool = False
    tid: int = 0  # the task that asks and waits, 0 if none does
    budget_s: float = 0.0  # how long whoever asks can wait, if that is longer than the view waits by itself
    tool: StorageTool | None = None  # the program that asks
    is_disk: bool = False  # a disk, a partition or a multipath map: no stop of a resource removes it
    reloads: DevNum | None = None  # the map that gets the table
    leased: bool = False  # an open under a lease of the store for one node. Uncertainty does not block it


@dataclass(frozen=True, slots=True)
class ResolvedDevice:
    """The device and resources to which a path in the manager's configuration leads on this node."""

    dev: DevNum
    resources: tuple[ResourceId, ...]


@dataclass(frozen=True, slots=True)
class FencingEvent:
    """One fencing that the manager reports.

    ``key`` stays the same from one read to the next.
    """

    node: str
    key: str
    done: bool  # confirmed; nobody reports a failed one
    at_s: float | None = None  # when it was done, in seconds since 1970, if the manager says it in a way we can read
    by_hand: bool = False  # somebody has answered for it that the node is off
    # Why the node may run on although this is done; empty if the boot that it struck is over.
    uncertain_reason: str = ""
    abandoned: bool = False  # not done, and the node that waited for its end is lost: nobody will report it


@dataclass(frozen=True, slots=True)
class ClusterHealth:
    """The state of the cluster as seen from this node, for people."""

    quorum: Quorum
    summary: str  # one line


class ClusterView(Protocol):
    """One cluster manager, read only. Whatever it does not answer in its time is UNKNOWN, which objects."""

    name: str

    async def close(self) -> None:
        """Close connections, and stop child processes."""

    async def quorum(self) -> Quorum:
        """Return the quorum. A silent cluster manager gives UNKNOWN, never an exception."""

    async def opinion(self, use: UseQuery) -> Opinion:
        """Return the opinion on a use, based on a fresh answer of the manager.

        That answer is from after this call, or the same start of a resource, began.

        For ``UseQuery.leased``, an older answer may do. Raises nothing for the manager's sake.
        """

    async def fencings(self) -> tuple[FencingEvent, ...]:
        """Return the fencings that are under way or confirmed.

        Raises StoreUnavailable if the manager does not answer.
        """

    def recent_fencings(self) -> tuple[FencingEvent, ...]:
        """Return the fencings of the manager's last answer if it is recent, else none. It asks nothing."""

    async def health(self) -> ClusterHealth:
        """Return the cluster's health, for ``enforcer status``. Raises nothing."""


class NoCluster:
    """No cluster manager: permits nothing by itself and objects to nothing."""

    name = "none"

    async def close(self) -> None:
        return None

    async def quorum(self) -> Quorum:
        return Quorum.NONE

    async def opinion(self, use: UseQuery) -> Opinion:
        return Opinion(OpinionKind.NO_OBJECTION, "there is no cluster manager")

    async def fencings(self) -> tuple[FencingEvent, ...]:
        return ()

    def recent_fencings(self) -> tuple[FencingEvent, ...]:
        return ()

    async def health(self) -> ClusterHealth:
        return ClusterHealth(Quorum.NONE, "none configured")
