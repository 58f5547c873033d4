# SPDX-License-Identifier: GPL-2.0-or-later
"""What every lease store promises, whichever engine is behind it.

The promises, which one conformance suite proves against every real engine:

- A set is taken as a whole or not at all, in one transaction, under one token.
- An answer is a fact, never a guess: an engine that is silent, damaged or talks nonsense gives ``Denied``
  with ``Standing.UNKNOWN``. No time-out ever becomes FREE, and no failure of the engine leaves ``acquire`` as
  an exception.
- Tokens only grow. A record is deleted only by whoever names its token, or by a takeover from a holder that
  is proven silent.

**The token rule.** A holder that wants only what it holds already, all of it under one token and in modes
that cover the wanted ones, with the same extents and hand-over, gets that token again and nothing is written.
In every other case all records of
the set are written anew under one new token, the kept ones too: the token by which the caller knew them is
then over, and ``Granted.leases`` tells the new one.

**A joint set** has the claims of several uses, each with its own facts. An external peer keeps one set of facts for a
grant, so it gets these uses side by side. They then have several tokens, and a refusal can leave some of them granted.

**When a grant is fresh.** ``Granted.fresh`` is false only if this very process was told the tokens of all
records of the set before, and no other node could write since. After a restart the first grant is fresh
although the records were ours all the time: the process before us may have died between its grant and the
dropping of its caches, and nobody can tell. The same holds for a grant whose answer was lost.

**Kubernetes promises less**, because it writes one object at a time. The daemon needs no more:

- Tokens grow for each LUN, not over all of them. The daemon only compares the tokens of one resource.
- A crash or a lost answer can leave half a set. Nobody was permitted to use it, and the daemon gives back every lease
  of its own that nothing uses. Until then it may refuse another node.
- ``last_grants`` tells only of LUNs that are held. A fresh grant drops the caches in any case.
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
        """Let go of files and connections. No lease ends by this."""

    async def acquire(self, claims: frozenset[Claim], facts: Mapping[str, str], *, budget_s: float) -> Granted | Denied:
        """Take the whole set or nothing, with an answer within ``budget_s`` seconds. Raises no EnforcerError.

        ``facts`` (fstype, target, comm ...) are kept for people. Only those that name a pool decide anything.
        """

    async def release(self, resources: frozenset[ResourceId], token: int) -> None:
        """Give back what is held under ``token``.

        Raises LeaseLost if any record is gone or bears another token (what is ours is released nevertheless),
        StoreUnavailable if the store did not answer; to try again is then safe.
        """

    async def leases(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        """All leases, or those on one LUN and its parts, by a linearizable read. Raises StoreUnavailable."""

    async def last_grants(self) -> Mapping[str, tuple[str, int]]:
        """By LUN, the node and the token of the last grant on it, whether that is still held or not.

        For a node to learn that another one has used a LUN while nobody looked. Raises StoreUnavailable.
        """

    async def fences(self) -> Mapping[tuple[str, str], str]:
        """(node, boot id) of each fencing fact -> when it was recorded, RFC 3339. Raises StoreUnavailable.

        Without those about a boot that still renews: whatever was confirmed, it is not silent.
        """

    async def nodes(self) -> tuple[NodeRecord, ...]:
        """All nodes of which the store knows anything, live or not. Raises StoreUnavailable."""

    async def publish(self, luns: frozenset[str], policy_digest: str) -> None:
        """Tell which LUNs this node sees, under which policy. Raises StoreUnavailable, LeaseLost."""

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
        """Remove and return this node's leases of the boots that it follows (``Holder.after``): that kernel is gone.

        Raises StoreUnavailable, LeaseLost.
        """


class Telling(Protocol):
    """Who tells what a lease store holds: the store itself, or one look at it."""

    async def leases(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        """See LeaseStore.leases."""

    async def last_grants(self) -> Mapping[str, tuple[str, int]]:
        """See LeaseStore.last_grants."""

    async def nodes(self) -> tuple[NodeRecord, ...]:
        """See LeaseStore.nodes."""


@runtime_checkable
class TellsAtOnce(Protocol):
    """A store that answers all these questions from one look at its records."""

    async def look(self) -> Telling:
        """Look now. What the answer tells is of one moment, which is later than this call. Raises StoreUnavailable."""


async def look(store: LeaseStore) -> Telling:
    """For a caller with several questions: one look, if the store can do that. Raises StoreUnavailable."""
    return await store.look() if isinstance(store, TellsAtOnce) else store


@runtime_checkable
class TellsNearby(Protocol):
    """A store that cannot afford to tell every node everything in every round."""

    async def nearby(self) -> Telling:
        """Tell of this node's leases, of those in its way, and of some other nodes for each shared LUN.

        Among them is one for each way in which that LUN is guarded or not.
        What other nodes have done may be missing for a while. Raises StoreUnavailable.
        """


async def look_nearby(store: LeaseStore) -> Telling:
    """For a caller that asks again and again on every node. Raises StoreUnavailable."""
    return await (store.nearby() if isinstance(store, TellsNearby) else look(store))


@runtime_checkable
class ForgetsGrants(Protocol):
    """A store that keeps no trace of a grant after its release, and tells in another way of a takeover."""

    async def is_deposed(self) -> bool:
        """Tell whether this boot is fenced, or a later boot of its machine has its name. Raises StoreUnavailable."""


@runtime_checkable
class FindsUses(Protocol):
    """A store whose rounds leave nodes out, and that can search their uses without a lease instead."""

    async def has_unleased_uses(self, luns: Collection[str]) -> bool:
        """Tell whether another node has published such a use on one of these LUNs. Raises StoreUnavailable."""


@runtime_checkable
class TellsAbsences(Protocol):
    """A store that knows more of absent nodes than it can prove. That is only for findings."""

    async def as_peers(self, records: Sequence[NodeRecord]) -> Sequence[NodeRecord]:
        """Call the nodes of a look silent that seem so, and leave out those that have left. Raises nothing."""


@runtime_checkable
class KeepsCleanReleases(Protocol):
    """A store that hands the record of a clean release to the next holder (``Granted.clean_before``)."""

    async def release_all(self, releases: Sequence[Release]) -> None:
        """Release leases of any tokens in few steps, as ``LeaseStore.release`` does. Each step keeps their records."""

    async def clear_clean(self, resources: Collection[ResourceId]) -> bool:
        """Delete their records. False if there was none. Raises StoreUnavailable."""


@runtime_checkable
class Joins(Protocol):
    """A store in which a node that was away waits for the others before its first grant."""

    @property
    def joining(self) -> str:
        """The reason why grants wait; "" if they do not."""


@runtime_checkable
class TellsStarts(Protocol):
    """A store in which a new boot speaks before it has a session. That proves nothing, and frees no lease."""

    async def starting_boot(self, node: str) -> str:
        """Name the boot that has spoken last for a node without a session, or "". Raises StoreUnavailable."""


@runtime_checkable
class CanBeFull(Protocol):
    """A store that can run out of room, and says so."""

    async def check_room(self) -> None:
        """Raises StoreFull if a new lease would not fit, or another EnforcerError if the store does not tell."""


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
class HearsOfUses(Protocol):
    """A store that wants to hear, beside all that, when a lease is put to use."""

    async def in_use(self, resources: frozenset[ResourceId]) -> None:
        """These are held, and the kernel counts a use of each of them. Raises StoreUnavailable, LeaseLost."""
