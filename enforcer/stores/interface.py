# SPDX-License-Identifier: GPL-2.0-or-later
"""The interface and the promises of every lease store, whichever engine is behind it.

The promises, which one conformance suite proves against every real engine:

- A set is taken as a whole or not at all, in one transaction, under one token.
- An answer is a fact, never a guess: an engine that is silent, damaged or talks nonsense gives ``Denied``
  with ``LeaseStatus.UNKNOWN``. No time-out ever becomes FREE, and no failure of the engine leaves ``acquire`` as
  an exception.
- Tokens only grow. A record is deleted only by whoever names its token, or by a takeover from a holder that
  is proven silent.

**The token rule.** A holder that wants only what it holds already, all of it under one token and in modes that cover
the wanted ones, with the same extents and hand-over, gets that token again and nothing is written. In every other case
all records of the set are rewritten under one new token, the kept ones too: the token by which the caller knew them
is then over, and ``Granted.leases`` gives the new one.

**A joint set** has the claims of several uses, each with its own facts. An external peer keeps one set of facts for a
grant, so it gets these uses side by side. They then have several tokens, and a refusal can leave some of them granted.

**When a grant is fresh.** ``Granted.fresh`` is false only if this very process has received the tokens of all records
of the set before, and no other node could write since. After a restart the first grant is fresh although the records
were ours all the time: the process before us may have died between its grant and the dropping of its caches, and nobody
can tell. The same holds for a grant whose answer was lost.

**Kubernetes promises less**, because it writes one object at a time. The daemon needs no more:

- Tokens grow for each LUN, not over all of them. The daemon only compares the tokens of one resource.
- A crash or a lost answer can leave half a set. Nobody was permitted to use it, and the daemon releases every lease
  of its own that nothing uses. Until then it may refuse another node.
- ``last_grants`` covers only LUNs that are held. A fresh grant drops the caches in any case.
- A node counts as live until this process has watched it for a whole ttl. That only delays a takeover.
- A reader that was gone can lose its lease just after it has renewed again, and learns that at its next sweep. It
  writes nothing, and it cannot become a writer without asking the store.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Protocol, runtime_checkable

from enforcer.model.clean_release import Release
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, Denied, Granted, HeldLease, Lease, NodeRecord


class LeaseStore(Protocol):
    """One lease store, opened by one node in one boot and one session (its ``Holder``)."""

    name: str
    ttl_s: float | None  # seconds until a silent node counts as gone; None: this store knows no such thing
    gone_after_s: float  # seconds after which it calls nobody live who was switched off; to wait longer is no use

    async def open(self) -> None:
        """Make the store ready. Raises EnforcerError with a hint if it can never work as configured."""

    async def close(self) -> None:
        """Close files and connections. No lease ends by this."""

    async def acquire(self, claims: frozenset[Claim], facts: Mapping[str, str], *, budget_s: float) -> Granted | Denied:
        """Take the whole set or nothing, with an answer within ``budget_s`` seconds. Raises no EnforcerError.

        ``facts`` (fstype, target, comm ...) are kept for people. Only those that name a pool decide anything.
        """

    async def release(self, resources: frozenset[ResourceId], token: int) -> None:
        """Release what is held under ``token``.

        Raises LeaseLost if any record is gone or bears another token (what is ours is released nevertheless),
        StoreUnavailable if the store did not answer; to try again is then safe.
        """

    async def leases(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        """Read all leases, or those on one LUN and its parts, linearizably.

        Raises StoreUnavailable.
        """

    async def last_grants(self) -> Mapping[str, tuple[str, int]]:
        """Return the node and token of the last grant on each LUN, whether it is still held or not.

        A node learns from it that another one has used a LUN between two of its reads. Raises StoreUnavailable.
        """

    async def fences(self) -> Mapping[tuple[str, str], str]:
        """Return the time (RFC 3339) of each fencing fact, by (node, boot id).

        Facts about a boot that still renews are left out: whatever was confirmed, it is not silent. Raises
        StoreUnavailable.
        """

    async def nodes(self) -> tuple[NodeRecord, ...]:
        """Return all nodes that the store knows, live or not. Raises StoreUnavailable."""

    async def publish(self, luns: frozenset[str], policy_digest: str) -> None:
        """Publish which LUNs this node sees, and under which policy.

        Raises StoreUnavailable, LeaseLost.
        """

    async def fence_confirm(self, node: str, boot_id: str, by: str, *, force: bool = False) -> None:
        """Record that this boot of ``node`` is proven silent; its leases may then be taken over.

        ``by`` says who vouches. Raises EnforcerError if the store knows no such boot id of that node (it
        names those it knows), or if the node is still live and ``force`` is false. Forced, the live session
        is ended as well, so that the node learns of it.
        """

    async def adopt(self) -> tuple[Lease, ...]:
        """Take all leases of earlier sessions of this node in this boot into this session, tokens unchanged.

        Returns all leases that this node now holds. Raises StoreUnavailable, LeaseLost.
        """

    async def forget_old_boots(self) -> tuple[Lease, ...]:
        """Remove and return the leases of this node's earlier boots that are proven over.

        Those are the boots that it follows (``Holder.after``).

        Raises StoreUnavailable, LeaseLost.
        """


class StoreReader(Protocol):
    """Read-only view of the store: the store itself, or a snapshot of it."""

    async def leases(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        """Return the leases, as ``LeaseStore.leases`` does."""

    async def last_grants(self) -> Mapping[str, tuple[str, int]]:
        """Return the last grants, as ``LeaseStore.last_grants`` does."""

    async def nodes(self) -> tuple[NodeRecord, ...]:
        """Return the nodes, as ``LeaseStore.nodes`` does."""


@runtime_checkable
class TakesSnapshots(Protocol):
    """A store that can answer all queries of ``StoreReader`` from one snapshot."""

    async def take_snapshot(self) -> StoreReader:
        """Take a snapshot of one moment, which is later than this call. Raises StoreUnavailable."""


async def read_snapshot(store: LeaseStore) -> StoreReader:
    """Return a snapshot for several queries, or the store itself if it has none.

    Raises StoreUnavailable.
    """
    return await store.take_snapshot() if isinstance(store, TakesSnapshots) else store


@runtime_checkable
class TakesNearbySnapshots(Protocol):
    """A store that cannot afford to send all records to every node in every round."""

    async def take_nearby_snapshot(self) -> StoreReader:
        """Take a snapshot of this node's leases, their blockers, and some peers for each shared LUN.

        Among those peers is one for each way in which that LUN is guarded or not. What other nodes have done may be
        missing for a while. Raises StoreUnavailable.
        """


async def read_nearby_snapshot(store: LeaseStore) -> StoreReader:
    """Return the cheapest snapshot, for a caller that reads repeatedly on every node.

    Raises StoreUnavailable.
    """
    return await (store.take_nearby_snapshot() if isinstance(store, TakesNearbySnapshots) else read_snapshot(store))


@runtime_checkable
class ForgetsGrants(Protocol):
    """A store that keeps no trace of a released grant, and reports a takeover in another way."""

    async def is_deposed(self) -> bool:
        """Return True if this boot is fenced, or a later boot of its machine has its name.

        Raises StoreUnavailable.
        """


@runtime_checkable
class FindsUnleasedUses(Protocol):
    """A store whose rounds leave nodes out, and that can search their uses without a lease instead."""

    async def has_unleased_uses(self, luns: Collection[str]) -> bool:
        """Return True if another node has published a use without a lease on one of these LUNs.

        Raises StoreUnavailable.
        """


@runtime_checkable
class EstimatesAbsences(Protocol):
    """A store that knows more of absent nodes than it can prove. That is only for findings."""

    async def as_peers(self, records: Sequence[NodeRecord]) -> Sequence[NodeRecord]:
        """Mark the nodes of a snapshot that seem silent, and leave out those that have left.

        Raises nothing.
        """


@runtime_checkable
class KeepsCleanReleases(Protocol):
    """A store that hands the record of a clean release to the next holder (``Granted.clean_before``)."""

    async def release_all(self, releases: Sequence[Release]) -> None:
        """Release leases of any tokens in few steps, as ``LeaseStore.release`` does.

        Each step also writes the records of its clean releases.
        """

    async def clear_clean_releases(self, resources: Collection[ResourceId]) -> bool:
        """Delete the records of these resources' clean releases.

        False if there was none. Raises StoreUnavailable.
        """


@runtime_checkable
class WaitsToJoin(Protocol):
    """A store in which a node that was away waits for the others before its first grant."""

    @property
    def join_wait_reason(self) -> str:
        """The reason why grants wait; "" if they do not."""


@runtime_checkable
class ShowsStartingBoots(Protocol):
    """A store in which a new boot writes a record before it has a session.

    That proves nothing, and frees no lease.
    """

    async def starting_boot(self, node: str) -> str:
        """Return the boot that has written last for a node without a session, or "".

        Raises StoreUnavailable.
        """


@runtime_checkable
class CanBeFull(Protocol):
    """A store that can run out of space, and reports that."""

    async def check_space(self) -> None:
        """Raise StoreFull if a new lease would not fit.

        It raises another EnforcerError if the store does not answer.
        """


@runtime_checkable
class HasPaths(Protocol):
    """A store on a disk, to which several paths may lead."""

    @property
    def single_path(self) -> str:
        """The path on which the session depends, although multipath claims it; else ""."""

    @property
    def join_failure(self) -> str:
        """The reason why this node cannot begin a session on the disk, if waiting will not help; else ""."""


@runtime_checkable
class ObservesUses(Protocol):
    """A store that wants to be notified when a lease is put to use."""

    async def notify_in_use(self, resources: frozenset[ResourceId]) -> None:
        """Notify the store that the kernel counts a use of each of these held resources.

        Raises StoreUnavailable, LeaseLost.
        """
