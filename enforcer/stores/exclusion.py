# SPDX-License-Identifier: GPL-2.0-or-later
"""Pure rules, shared by all stores: which leases block a claim, and which may be taken over.

A store reads the whole subtree of every LUN of a set at one moment, applies these rules, and writes only if nothing
that it read has changed since. So all rules of exclusion are in this one module, without I/O, and each of their
properties can be tested by generating histories.

Two holders exclude each other if they are different boots of nodes (another session on the same boot is the same
kernel), their resources meet, and their modes are not compatible. Only a holder that is *proven silent* can be taken
over: by a fencing fact about its very boot id, by proof that the same machine is back under another boot id, or by a
session that has been gone for long enough while the lease bears a self-fencing guarantee. The first two can never
become untrue again, so it does no harm that they were read a moment before the write. The third can: the node may come
back and prolong its deadline while its table still says live. So the write that takes over by time must compare that
the session is still gone, and it leaves a fencing fact behind (``Ruling.silenced``): that boot gets no session any
more. A holder that has merely disappeared is stranded, and keeps blocking. A reader is the exception: it writes
nothing, so its lease ends with its session, and it is not fenced.

Partitions and volumes with different names also exclude each other, in any mode, if their leases name a common sector.
Two exclusive leases of one resource exist side by side only during a hand-over.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import TypeVar

from enforcer.model.clean_release import CleanRelease, Release
from enforcer.model.deadlines import Deadlines
from enforcer.model.disks import extents
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.disks.volumes import is_volume, parent_resource
from enforcer.model.lease import (
    SELF_FENCING,
    UNREADABLE,
    UNREPORTED,
    Claim,
    Guarantee,
    HeldLease,
    Holder,
    Lease,
    Liveness,
)
from enforcer.model.lease_facts import trim_facts
from enforcer.util.errors import EnforcerError, LeaseLost, NodeLive, StoreUnavailable
from enforcer.util.replace import replace

_Record = TypeVar("_Record", Lease, CleanRelease)


@dataclass(frozen=True, slots=True)
class NodeLiveness:
    """Live and fenced nodes at one read of the store."""

    present: Mapping[str, Holder] = field(default_factory=dict)  # node name -> whose liveness record stands now
    fenced: AbstractSet[tuple[str, str]] = frozenset()  # (node name, boot id) of each fencing fact
    gone: AbstractSet[tuple[str, str]] = frozenset()  # those whose session has been gone for m (Absences)
    silenced: AbstractSet[tuple[str, str]] = frozenset()  # fencing facts about what they promised to silence alone
    steady_contact: bool = True  # False: the reader was away itself, or has just started (``contact.py``)

    @property
    def barred(self) -> AbstractSet[tuple[str, str]]:
        """The (node name, boot id) of each boot that gets no grant any more."""
        return self.fenced | self.silenced

    def liveness(self, holder: Holder, guarantee: Guarantee = Guarantee.NONE) -> Liveness:
        """Return the liveness of the holder of a lease with that guarantee.

        Nobody who still renews counts as fenced, whatever was confirmed.
        """
        present = self.present.get(holder.node)
        if present is not None and present.boot_id == holder.boot_id:
            return Liveness.LIVE  # another session on the same boot is the same running kernel
        if UNREADABLE in (holder.boot_id, present and present.boot_id):
            return Liveness.LIVE
        if (holder.node, holder.boot_id) in self.fenced:
            return Liveness.FENCED
        if (holder.node, holder.boot_id) in self.silenced and guarantee in SELF_FENCING:
            return Liveness.FENCED
        if present is not None and present.follows(holder.boot_id):
            return Liveness.REBOOTED
        if (holder.node, holder.boot_id) in self.gone:
            if guarantee in SELF_FENCING:
                return Liveness.SILENT
            # A clone may have the holder's initiator name too, and then the storage cannot tell the two apart.
            if guarantee is Guarantee.RESERVATION and present is None and self.steady_contact:
                return Liveness.PREEMPTIBLE
        return Liveness.STRANDED

    def with_liveness(self, lease: Lease) -> HeldLease:
        """Return the lease together with the liveness of its holder."""
        liveness, present = self.liveness(lease.holder, lease.guarantee), self.present.get(lease.holder.node)
        if lease.mode is Mode.PR and liveness is Liveness.STRANDED:
            return HeldLease(lease, Liveness.SILENT)
        return HeldLease(lease, liveness, present.boot_id if present and liveness is Liveness.STRANDED else "")


@dataclass(frozen=True, slots=True)
class AbsenceTimes:
    """The times since which this process has seen nodes without a session, on its boot clock.

    The clock starts when the answer was there, which is later than the read; a process that has just started knows
    nothing and waits its full time.
    """

    since_ns: Mapping[tuple[str, str], int] = field(default_factory=dict)  # (node name, boot id) -> boot clock
    asked_ns: Mapping[tuple[str, str], int] = field(default_factory=dict)  # the same -> when the last read of it began
    lasts_ns: int | None = None  # how long a session lasts at least; None: every read finds all sessions

    def after_read(
        self, present: Mapping[str, Holder], holders: Iterable[Holder], now_ns: int, asked_ns: int | None = None
    ) -> AbsenceTimes:
        """Return the state after a read that found these sessions and these holders of leases.

        The read began at ``asked_ns``. A boot that was not checked for as long as a session lasts may have been back,
        so its time starts again.
        """
        live = {(name, holder.boot_id) for name, holder in present.items()}
        since = {
            boot: ns for boot, ns in self.since_ns.items() if boot not in live and (boot[0], UNREADABLE) not in live
        }
        asked = {boot: ns for boot, ns in self.asked_ns.items() if boot in since}
        for boot in {(h.node, h.boot_id) for h in holders if (h.node, UNREADABLE) not in live} - live:
            if self.lasts_ns is not None and now_ns - asked.get(boot, now_ns) >= self.lasts_ns:
                since[boot] = now_ns
            since.setdefault(boot, now_ns)
            asked[boot] = now_ns if asked_ns is None else asked_ns
        return replace(self, since_ns=since, asked_ns=asked)

    def after_unchanged_read(self, asked_ns: int) -> AbsenceTimes:
        """Return the state after a full read that began at ``asked_ns`` and found nothing new."""
        return replace(self, asked_ns=dict.fromkeys(self.asked_ns, asked_ns))

    def gone(self, now_ns: int, deadlines: Deadlines) -> frozenset[tuple[str, str]]:
        """Return the boots that have been absent long enough for self-fencing to be complete."""
        waits_ns = deadlines.taker_waits_ns()
        return frozenset(boot for boot, since_ns in self.since_ns.items() if now_ns >= since_ns + waits_ns)


@dataclass(frozen=True, slots=True)
class Ruling:
    """The decision on a set of claims: blocking leases, takeovers, and what is wanted and held."""

    me: Holder
    wanted: Mapping[ResourceId, Mode]  # in name order; our own earlier modes joined in
    blocking: tuple[HeldLease, ...]
    taken_over: tuple[HeldLease, ...]  # to be deleted in the very transaction that grants
    mine: Mapping[ResourceId, Lease]  # records of this node and boot on wanted resources, of any session
    claims: Mapping[ResourceId, Claim] = field(default_factory=dict)  # ``wanted``, with extents and hand-overs

    def leases(self, token: int, since: str, guarantee: Guarantee, facts: Mapping[str, str]) -> tuple[Lease, ...]:
        """Build the lease records of a grant.

        A lease that only gets other terms keeps the start time and facts of its use.

        But ``since`` is reset before and after a hand-over. Otherwise the audit logs would show an overlap.
        """
        found = []
        for resource, claim in self.claims.items():
            trimmed = trim_facts(claim.facts or facts)
            lease = Lease(
                resource, claim.mode, self.me, token, since, guarantee, trimmed, claim.extents, claim.handover
            )
            before = self.mine.get(resource)
            restated = before is not None and (before.extents, before.handover) != (claim.extents, claim.handover)
            if before is not None and before.mode is claim.mode and restated:
                began = before.since if before.handover == claim.handover else since
                lease = replace(lease, since=began, facts=before.facts)
            found.append(lease)
        return tuple(found)

    @property
    def held_token(self) -> int | None:
        """The token of the set if all of it is already held as wanted; None if a write is needed."""
        tokens = set()
        for resource, mode in self.wanted.items():
            lease = self.mine.get(resource)
            if lease is None or lease.holder != self.me or lease.mode is not mode:
                return None
            claim = self.claims.get(resource, lease)
            if (lease.extents, lease.handover) != (claim.extents, claim.handover):
                return None
            tokens.add(lease.token)
        return tokens.pop() if len(tokens) == 1 and not self.blocking else None

    def reusable_token(self, sure: Mapping[ResourceId, int]) -> int | None:
        """Return ``held_token`` if no late write of ours can touch its records; else None.

        With None, the records must be written.

        ``sure``: tokens of records whose release was never sent and that this process was granted or adopted.
        """
        token = self.held_token
        return token if token is not None and all(sure.get(r) == token for r in self.wanted) else None

    @property
    def absent(self) -> frozenset[str]:
        """The nodes that are taken over because they have no session.

        The write must compare that they still have none.
        """
        why = (Liveness.SILENT, Liveness.PREEMPTIBLE)
        return frozenset(h.lease.holder.node for h in self.taken_over if h.liveness in why)

    @property
    def silenced(self) -> frozenset[tuple[str, str]]:
        """The (node name, boot id) of each writer that is taken over by time.

        The write must record a fencing fact about each. There is none about a preempted node, because the storage
        silences it on this LUN alone, and none about a reader.
        """
        writers = (h for h in self.taken_over if h.lease.mode is not Mode.PR)
        gone = (h.lease.holder for h in writers if h.liveness is Liveness.SILENT)
        return frozenset((holder.node, holder.boot_id) for holder in gone)

    def is_fresh(self, known_tokens: Mapping[ResourceId, int]) -> bool:
        """Return False only if all was held under ``known_tokens`` and nobody else could write.

        Others write under CW too, so what was held in CW and is wanted in EX is fresh.
        """
        for resource, mode in self.wanted.items():
            lease = self.mine.get(resource)
            if lease is None or lease.holder != self.me or known_tokens.get(resource) != lease.token:
                return True
            if lease.mode is Mode.CW and mode is not Mode.CW:
                return True
        return False


def covering_mode(one: Mode, other: Mode) -> Mode:
    """Return the weakest mode that covers both."""
    return one if one is other else Mode.EX


def require_readable(leases: Collection[HeldLease]) -> Collection[HeldLease]:
    """Return the leases, or raise StoreUnavailable if one of them cannot be read.

    This is for a decision that depends on the facts or volumes of all leases.
    """
    for held in leases:
        if held.lease.holder.boot_id == UNREADABLE:
            raise StoreUnavailable(f"the lease of {held.lease.resource} cannot be read", hint="enforcer who")
    return leases


def may_take_over(held: HeldLease) -> bool:
    """True if the holder is proven silent."""
    return held.liveness in (Liveness.FENCED, Liveness.REBOOTED, Liveness.SILENT)


def needs_takeover(held: HeldLease) -> bool:
    """Return True for a writer that is gone, but would keep its disk if it returned first."""
    gone = held.liveness in (Liveness.STRANDED, Liveness.PREEMPTIBLE, Liveness.SILENT)
    return gone and held.lease.mode is not Mode.PR


def needs_join(claims: Iterable[Claim]) -> bool:
    """Return True if a grant must wait until this node has joined. A wait would not stop a use that has begun."""
    return not all(claim.in_use for claim in claims)


def judge(claims: Iterable[Claim], me: Holder, held: Iterable[HeldLease], *, preempts: bool = False) -> Ruling:
    """Check the wanted set against all leases on its LUNs (more do no harm).

    ``preempts``: before it uses any of the set, the claimant makes itself the holder of the storage's reservation.
    """
    records = sorted(held, key=lambda h: (h.lease.resource, h.lease.holder.node, h.lease.holder.boot_id))
    ours = {h.lease.resource: h.lease for h in records if _same_boot(h.lease.holder, me)}
    claims = tuple(claims)
    takes_over = all(claim.takes_over for claim in claims)
    wanted = merge_by_resource(claims)
    for resource, claim in wanted.items():
        if resource in ours:
            wanted[resource] = replace(claim, mode=covering_mode(ours[resource].mode, claim.mode))
    blocking: list[HeldLease] = []
    taken_over: list[HeldLease] = []
    for record in records:
        if not _same_boot(record.lease.holder, me) and _is_blocking(record, me, wanted, ours):
            preempted = preempts and record.liveness is Liveness.PREEMPTIBLE and record.lease.resource in wanted
            spared = not takes_over and needs_takeover(record)
            (taken_over if (preempted or may_take_over(record)) and not spared else blocking).append(record)
    mine = {r: ours[r] for r in wanted if r in ours}
    return Ruling(me, {r: claim.mode for r, claim in wanted.items()}, tuple(blocking), tuple(taken_over), mine, wanted)


def nearby_records(records: Iterable[_Record], wanted: Iterable[Claim | Lease | CleanRelease]) -> list[_Record]:
    """Select the records that may touch something wanted.

    For speed, the loop calls no function of ours for each record.

    Those lie on another LUN, or have another name and other sectors. Unknown sectors may be anywhere.
    """
    places: dict[str, list[tuple[tuple[str, ...], float, float]]] = {}
    for each in wanted:
        sectors = each.extents
        first: float = min(sectors)[0] if sectors else 0
        end: float = max(map(sum, sectors)) if sectors else math.inf
        places.setdefault(each.resource.lun, []).append((each.resource.path, first, end))
    found = []
    for record in records:
        if (on_lun := places.get(record.resource.lun)) is None:
            continue
        its_path = record.resource.path
        sectors = record.extents
        its_first = min(sectors)[0] if sectors else 0
        its_end: float = max(map(sum, sectors)) if sectors else math.inf
        for path, first, end in on_lun:
            if (its_first < end and first < its_end) or its_path[: len(path)] == path[: len(its_path)]:
                found.append(record)
                break
    return found


def touched_clean_releases(records: Iterable[CleanRelease], leases: Collection[Lease]) -> list[CleanRelease]:
    """List the records of clean releases that a grant of these leases ends."""
    return [
        x
        for x in nearby_records(records, leases)
        if any(x.is_touched_by(y.resource, y.extents) for y in nearby_records(leases, [x]))
    ]


def without(records: Iterable[_Record], gone: Collection[_Record]) -> tuple[_Record, ...]:
    """Leave out some records. Only those with the same name are compared."""
    names = {(each.resource.lun, each.resource.path) for each in gone}
    kept = [x for x in records if (x.resource.lun, x.resource.path) not in names or x not in gone]
    return tuple(kept)


def merge_by_resource(claims: Iterable[Claim]) -> dict[ResourceId, Claim]:
    """Index the claims by resource, in name order.

    Several claims of one resource are merged into one that covers all.
    """
    found: dict[ResourceId, Claim] = {}
    for claim in sorted(claims, key=lambda c: c.resource):
        other = found.setdefault(claim.resource, claim)
        if other is not claim:
            both = extents.union(claim.extents, other.extents)
            found[claim.resource] = Claim(claim.resource, covering_mode(claim.mode, other.mode), both)
    return found


def matching_releases(ours: Mapping[ResourceId, Lease], releases: Iterable[Release]) -> list[Release]:
    """Select the releases that name the very token of a lease in ``ours``, and so may delete it."""
    return [each for each in releases if each.resource in ours and ours[each.resource].token == each.token]


def check_released(lost: Collection[Release]) -> None:
    """Raise LeaseLost if some releases have not found their leases."""
    if lost:
        names = ", ".join(sorted(str(each.resource) for each in lost))
        raise LeaseLost(f"not held under token {max(each.token for each in lost)} any more: {names}")


def stays_clean(record: CleanRelease, leases: Iterable[Lease]) -> bool:
    """Return True if none of these leases lets its holder write to the record's filesystem."""
    return not any(x.mode is not Mode.PR and record.is_touched_by(x.resource, x.extents) for x in leases)


def check_fence(
    liveness: NodeLiveness, known: Iterable[Holder], me: Holder, node: str, boot_id: str, *, force: bool
) -> None:
    """Check that a fencing fact about a boot may be recorded.

    ``known`` are the holders of all leases. Raises EnforcerError for an unknown boot id, which is a typo, and for a
    live node, which is not silent.
    """
    present = liveness.present.get(node)
    boots = {holder.boot_id for holder in known if holder.node == node}
    boots |= {boot for name, boot in liveness.barred if name == node}
    if present is not None:
        boots.add(present.boot_id)
    if boot_id not in boots:
        detail = f"known boot ids: {', '.join(sorted(boots))}" if boots else "the store knows nothing of that node"
        raise EnforcerError(f"{node} has no lease and no session of boot id {boot_id}; {detail}", hint="enforcer who")
    if (node, boot_id) == (me.node, me.boot_id):
        raise EnforcerError("a running node cannot be confirmed fenced from itself", hint="run this on another node")
    if present is not None and boot_id.startswith(UNREPORTED) and not force:
        raise NodeLive(
            f"{node} is live, and may be about to report",
            hint="if enforcer status there shows no trouble, and no other machine has its name, repeat with --force",
        )
    if present is not None and present.boot_id == boot_id and not force:
        raise NodeLive(
            f"{node} is live: it renews its session, so it is not fenced",
            hint="cut it off first; if its path to the storage alone is cut, repeat with --force",
        )


def _same_boot(one: Holder, other: Holder) -> bool:
    return one.node == other.node and one.boot_id == other.boot_id


def _is_blocking(
    held: HeldLease, me: Holder, wanted: Mapping[ResourceId, Claim], ours: Mapping[ResourceId, Lease]
) -> bool:
    lease = held.lease
    if lease.holder.node == me.node and lease.resource in wanted:
        return True  # an earlier boot of ours: stores keep one record per resource and node, so it has to go
    return any(excludes(lease, claim) and not _is_handover(held, me, claim, ours.get(r)) for r, claim in wanted.items())


def excludes(lease: Lease, claim: Claim) -> bool:
    """Return True if the lease and the claim cannot coexist on two nodes."""
    one, other = lease.resource, claim.resource
    if one.overlaps(other):
        return not lease.mode.compatible(claim.mode)
    if one.lun != other.lun or not (lease.extents or claim.extents):
        return False
    if lease.extents and claim.extents:
        return extents.overlap(lease.extents, claim.extents)
    unknown, known = (other, one) if lease.extents else (one, other)
    return is_volume(unknown) and parent_resource(unknown).overlaps(known)  # it may lie anywhere on its disk


def _is_handover(held: HeldLease, me: Holder, claim: Claim, mine: Lease | None) -> bool:
    """Return True if the lease and the claim are the two sides of one hand-over.

    No hand-over starts with a node that is gone.
    """
    handover = claim.handover
    if handover is None or (held.lease.resource, held.lease.handover) != (claim.resource, handover):
        return False
    if mine is not None:
        return mine.handover == handover
    return handover.goes_to(me) and held.liveness is Liveness.LIVE


def guarantee_for_modes(claims: Iterable[Claim], promised: Guarantee) -> Guarantee:
    """Return the guarantee that a grant of these claims may promise.

    A reservation lets one node write, so nothing shared is reserved.

    A reader promises nothing, so nothing is cut or reset for it.
    """
    claims = tuple(claims)
    if claims and all(claim.mode is Mode.PR for claim in claims):
        return Guarantee.NONE
    shared = any(claim.mode is not Mode.EX for claim in claims)
    return Guarantee.NONE if shared and promised is Guarantee.RESERVATION else promised


def weakest_guarantee(promised: Guarantee, mine: Collection[Lease]) -> Guarantee:
    """Return the guarantee that a grant may promise when it rewrites these leases.

    What is already in use never comes to promise more.

    A pool may have some members that are cut, and others for which the machine is reset. A reset silences all.
    """
    before = {lease.guarantee for lease in mine if lease.mode is not Mode.PR}  # a reader wrote nothing
    if before <= {promised}:
        return promised
    mixed = {promised, *before} == SELF_FENCING and any(is_pool(lease.resource.lun) for lease in mine)
    return Guarantee.WATCHDOG if mixed else Guarantee.NONE
