# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases as every store reports them: holder, resource, start time and token."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from enforcer.model.clean_release import CleanRelease
from enforcer.model.disks.extents import Extents
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.util.errors import EnforcerError, needs_rebuild


class Guarantee(StrEnum):
    """The mechanism that stops the writes of a holder that lost its session, without help."""

    NONE = "none"
    CUT = "cut"
    WATCHDOG = "watchdog"
    RESERVATION = "reservation"


# The holder silences itself by its deadline. (A reservation silences it too, but not before somebody preempts it.)
SELF_FENCING = frozenset({Guarantee.CUT, Guarantee.WATCHDOG})


FOR_A_READER = ", for a reader"  # in the reason of a permit
SET = "set"  # among the facts: it tells apart the sets that sanlock has granted in one step
POD, CLAIM = "pod", "claim"  # facts of a lease in Kubernetes, as NAMESPACE/NAME
HOST = "host"  # the fact of a lease that gives its holder's host name, where that is not the node's
COPY = "copy"  # the fact of a lease whose holder has a rule that calls its LUNs copies
UNREADABLE = "unreadable"  # the boot id in a session or lease that cannot be read; its holder counts as live
UNREPORTED = "unheard-"  # begins the boot id of a node that has not reported to a rebuilt store (stores/rebuilding.py)


class LeaseStatus(StrEnum):
    """A store's answer about one resource. UNKNOWN denies; no time-out ever becomes FREE."""

    HERE = "here"
    FREE = "free"
    ELSEWHERE = "elsewhere"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Holder:
    """A node in one boot and one session of its keeper. All three must match for the same holder."""

    node: str
    boot_id: str
    session: str
    # The earlier boots that it proves to be over (``node/machine.py``). None: its program vouches for all of them.
    after: tuple[str, ...] | None = field(default=None, compare=False, repr=False)
    # (boot id, last count) as its disk has them. On etcd they narrow ``after`` (``stores/etcd/boot_counts.py``).
    counts: tuple[tuple[str, int], ...] = field(default=(), compare=False, repr=False)

    def follows(self, boot_id: str) -> bool:
        """Return True if that boot ran on the same machine before this one."""
        return boot_id != self.boot_id and (self.after is None or boot_id in self.after)


@dataclass(frozen=True, slots=True)
class Handover:
    """The move of a running guest to the *heir*.

    Meanwhile both nodes have a lease of its volume, and both leases record this.
    """

    node: str  # the heir
    boot_id: str
    guest: str  # the only one who may write on the heir: "qemu:ID", or "program:NAME"

    def goes_to(self, holder: Holder) -> bool:
        """Return True if this boot of this node is the heir."""
        return (self.node, self.boot_id) == (holder.node, holder.boot_id)


@dataclass(frozen=True, slots=True)
class Claim:
    """One resource that is requested in one mode.

    Extents and hand-over replace those of a lease that the claimant has.
    """

    resource: ResourceId
    mode: Mode = Mode.EX
    extents: Extents = ()
    handover: Handover | None = None
    in_use: bool = field(default=False, compare=False, repr=False)  # already: to delay its lease protects nobody
    takes_over: bool = field(default=True, compare=False, repr=False)  # False: a writer that is only gone stays
    facts: Mapping[str, str] = field(default_factory=dict, compare=False, repr=False)  # replace those of the set


@dataclass(frozen=True, slots=True)
class Lease:
    """One held resource. The token only grows; whoever checks it refuses a lower one than ever seen."""

    resource: ResourceId
    mode: Mode
    holder: Holder
    token: int
    since: str  # RFC 3339, UTC, for people only
    guarantee: Guarantee = Guarantee.NONE
    facts: Mapping[str, str] = field(default_factory=dict)  # for people: fstype, target, comm
    extents: Extents = ()  # of a partition or a volume; leases of version 0.1.0 have none
    handover: Handover | None = None

    @property
    def use(self) -> tuple[int, str, str, str]:
        """The key that it shares with the other leases of its use.

        Uses that were granted together share the token.
        """
        return self.token, self.facts.get(SET, ""), self.facts.get("volume", ""), self.facts.get("target", "")


class Liveness(StrEnum):
    """The known state of a lease's holder."""

    LIVE = "live"
    STRANDED = "stranded"  # liveness gone, silence not proven
    SILENT = "silent"  # liveness gone for longer than the self-fencing guarantee of this lease takes
    PREEMPTIBLE = "preemptible"  # liveness gone, and the storage can be made to refuse its writes
    FENCED = "fenced"  # a fencing fact about this very boot id exists
    REBOOTED = "rebooted"  # the same machine is back under another boot id, and has proven that


TAKEN_OVER = frozenset({Liveness.SILENT, Liveness.FENCED, Liveness.REBOOTED})  # whoever wants such a lease gets it


@dataclass(frozen=True, slots=True)
class HeldLease:
    """A lease with what the store knows of its holder, for ``who`` and for refusals."""

    lease: Lease
    liveness: Liveness
    namesake: str = ""  # of a stranded lease: the boot id under which a machine has the holder's name now


@dataclass(frozen=True, slots=True)
class Granted:
    """A grant of the whole set.

    ``fresh`` is true if this node did not hold it a moment ago, so caches must be dropped.
    """

    token: int
    leases: tuple[Lease, ...]
    fresh: bool
    clean_before: tuple[CleanRelease, ...] = field(default=(), repr=False)  # the grant has taken these out of the store


@dataclass(frozen=True, slots=True)
class Denied:
    """A refusal by the store, with its reason. ``blocking`` names every blocking lease."""

    status: LeaseStatus
    reason: str  # one clause, e.g. "held by node-1"; no trailing full stop
    blocking: tuple[HeldLease, ...] = ()
    remedy: str = ""  # the command to type, where there is one
    veto: str = ""  # the store granted it, and this kind of mark on the disk objects
    unread: bool = False  # nothing objects, but a disk could not be read
    waited_to_join: bool = False  # the time has gone to this node's wait for a namesake, at the start of its session
    users: tuple[HeldLease, ...] = ()  # the uses of other nodes that have no lease, each described as one
    may_be_over: bool = False  # those uses may have ended just now, which their nodes would soon publish
    ends_with_session: bool = False  # those nodes block only while they have a session, which outlasts a death
    needs_rebuild: bool = False  # the store is stopped until somebody rebuilds it
    needs_shared_store: bool = False  # other nodes see the LUN, and the store knows this node alone

    @classmethod
    def from_error(cls, error: EnforcerError) -> Denied:
        """Refuse because of an error, whose hint becomes the remedy."""
        return cls(LeaseStatus.UNKNOWN, str(error), remedy=error.hint, needs_rebuild=needs_rebuild(error))


@dataclass(frozen=True, slots=True)
class NodeRecord:
    """The record that a node publishes of itself: liveness, policy digest and the LUNs that it sees."""

    holder: Holder
    policy_digest: str
    luns: tuple[str, ...]
    live: bool
    damaged: str = field(default="", repr=False)  # names a record of this node that cannot be read
    luns_unknown: bool = field(default=False, repr=False)  # it is this one, so the empty ``luns`` prove nothing
    of_earlier_boot: bool = field(default=False, repr=False)  # the holder has not yet replaced that boot's ``luns``

    @property
    def describes_live_boot(self) -> bool:
        """True if the node is live, and has published ``luns`` in this boot."""
        return self.live and not self.of_earlier_boot
