# SPDX-License-Identifier: GPL-2.0-or-later
"""Who stands in the way of a claim, and who may be pushed aside: pure functions, shared by all stores.

A store reads the whole subtree of every LUN of a set at one moment, asks here, and writes only if nothing of
what it read has changed since. So all rules of exclusion are in this one module, without I/O, and every
property of theirs can be tested by generating histories.

Two holders exclude each other if they are different boots of nodes (a session more or less on the same boot
is the same kernel), their resources meet, and their modes are not compatible. Only a holder that is *proven
silent* can be taken over: a fencing fact about its very boot id, proof that the same machine is back under another
boot id, or a session that has been gone for long enough while the lease bears a self-fencing guarantee. The first
two can never become untrue again, so it does no harm that they were read a moment before the write. The third
can: the node may come back and prolong its deadline while its table still says live. So the write that takes
over by time must compare that the session is still gone, and it leaves a fencing fact behind
(``Ruling.silenced``): that boot gets no session any more. A holder that is merely gone from sight is stranded,
and stays in the way. A reader is the exception: it writes nothing, so its lease goes with its session, and it is not
fenced.

Partitions and volumes with different names also exclude each other, in any mode, if their leases name a common sector.
The only two exclusive leases of one resource that stand side by side are those of a hand-over.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import TypeVar

from enforcer.model.clean_release import CleanRelease, Release
from enforcer.model.deadlines import Deadlines
from enforcer.model.disks import extents
from enforcer.model.disks.pools import is_pool, pools_in
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.disks.volumes import around, is_change, is_volume
from enforcer.model.lease import (
    POD,
    SELF_FENCING,
    UNHEARD,
    UNREADABLE,
    Claim,
    Denied,
    Granted,
    Guarantee,
    HeldLease,
    Holder,
    Lease,
    Liveness,
    Standing,
)
from enforcer.model.lease_facts import trim_facts
from enforcer.util.errors import EnforcerError, LeaseLost, NodeLive, StoreUnavailable
from enforcer.util.replace import replace

_Record = TypeVar("_Record", Lease, CleanRelease)


@dataclass(frozen=True, slots=True)
class Witness:
    """What is known of nodes at the moment of the read."""

    present: Mapping[str, Holder] = field(default_factory=dict)  # node name -> whose liveness record stands now
    fenced: AbstractSet[tuple[str, str]] = frozenset()  # (node name, boot id) of each fencing fact
    gone: AbstractSet[tuple[str, str]] = frozenset()  # those whose session has been gone for m (Absences)
    silenced: AbstractSet[tuple[str, str]] = frozenset()  # fencing facts about what they promised to silence alone
    watched: bool = True  # False: the reader was away itself, or has just started (``attendance.py``)

    @property
    def barred(self) -> AbstractSet[tuple[str, str]]:
        """(node name, boot id) of all who get nothing any more."""
        return self.fenced | self.silenced

    def liveness(self, holder: Holder, guarantee: Guarantee = Guarantee.NONE) -> Liveness:
        """What is known of the holder of a lease with that guarantee.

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
            if guarantee is Guarantee.RESERVATION and present is None and self.watched:
                return Liveness.PREEMPTIBLE
        return Liveness.STRANDED

    def held(self, lease: Lease) -> HeldLease:
        """The lease with all that is known of its holder."""
        liveness, present = self.liveness(lease.holder, lease.guarantee), self.present.get(lease.holder.node)
        if lease.mode is Mode.PR and liveness is Liveness.STRANDED:
            return HeldLease(lease, Liveness.SILENT)
        return HeldLease(lease, liveness, present.boot_id if present and liveness is Liveness.STRANDED else "")


@dataclass(frozen=True, slots=True)
class Absences:
    """Since when one process has seen nodes without a session, on its own boot clock.

    The clock starts when the answer was there, which is later than the read; a process that has just started knows
    nothing and waits its full time.
    """

    since_ns: Mapping[tuple[str, str], int] = field(default_factory=dict)  # (node name, boot id) -> boot clock
    asked_ns: Mapping[tuple[str, str], int] = field(default_factory=dict)  # the same -> when the last read of it began
    lasts_ns: int | None = None  # how long a session lasts at least; None: every read finds all sessions

    def noted(
        self, present: Mapping[str, Holder], holders: Iterable[Holder], now_ns: int, asked_ns: int | None = None
    ) -> Absences:
        """After one more read that found these sessions and these holders of leases. It began at ``asked_ns``.

        Who was not looked for as long as a session lasts may have been back.
        """
        live = {(name, holder.boot_id) for name, holder in present.items()}
        since = {who: ns for who, ns in self.since_ns.items() if who not in live and (who[0], UNREADABLE) not in live}
        asked = {who: ns for who, ns in self.asked_ns.items() if who in since}
        for who in {(h.node, h.boot_id) for h in holders if (h.node, UNREADABLE) not in live} - live:
            if self.lasts_ns is not None and now_ns - asked.get(who, now_ns) >= self.lasts_ns:
                since[who] = now_ns
            since.setdefault(who, now_ns)
            asked[who] = now_ns if asked_ns is None else asked_ns
        return replace(self, since_ns=since, asked_ns=asked)

    def unchanged(self, asked_ns: int) -> Absences:
        """After one more read of everything, which began then and found nothing new."""
        return replace(self, asked_ns=dict.fromkeys(self.asked_ns, asked_ns))

    def gone(self, now_ns: int, deadlines: Deadlines) -> frozenset[tuple[str, str]]:
        """Who has been away for so long that a self-fencing guarantee has done its work."""
        waits_ns = deadlines.taker_waits_ns()
        return frozenset(who for who, since_ns in self.since_ns.items() if now_ns >= since_ns + waits_ns)


@dataclass(frozen=True, slots=True)
class Ruling:
    """The outcome for a set: what is in the way, what goes, what we want and what of it we have."""

    me: Holder
    wanted: Mapping[ResourceId, Mode]  # in name order; our own earlier modes joined in
    blocking: tuple[HeldLease, ...]
    taken_over: tuple[HeldLease, ...]  # to be deleted in the very transaction that grants
    mine: Mapping[ResourceId, Lease]  # records of this node and boot on wanted resources, of any session
    claims: Mapping[ResourceId, Claim] = field(default_factory=dict)  # ``wanted``, with extents and hand-overs

    def leases(self, token: int, since: str, guarantee: Guarantee, facts: Mapping[str, str]) -> tuple[Lease, ...]:
        """The records of a grant. A lease that only gets other terms is still for the use that began back then.

        But ``since`` begins anew before and after a hand-over. Otherwise the audit logs would show an overlap.
        """
        found = []
        for resource, claim in self.claims.items():
            told = trim_facts(claim.facts or facts)
            lease = Lease(resource, claim.mode, self.me, token, since, guarantee, told, claim.extents, claim.handover)
            before = self.mine.get(resource)
            restated = before is not None and (before.extents, before.handover) != (claim.extents, claim.handover)
            if before is not None and before.mode is claim.mode and restated:
                began = before.since if before.handover == claim.handover else since
                lease = replace(lease, since=began, facts=before.facts)
            found.append(lease)
        return tuple(found)

    @property
    def held_token(self) -> int | None:
        """The token of the set if all of it is ours already as wanted; None if something must be written."""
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

    def permit(self, sure: Mapping[ResourceId, int]) -> int | None:
        """``held_token``, if no late write of ours can touch its records any more; None if they must be written.

        ``sure``: tokens of records whose release was never sent and that this process was granted or adopted.
        """
        token = self.held_token
        return token if token is not None and all(sure.get(r) == token for r in self.wanted) else None

    @property
    def absent(self) -> frozenset[str]:
        """Nodes of which the write must compare that they got no session: who is taken over because it has none."""
        why = (Liveness.SILENT, Liveness.PREEMPTIBLE)
        return frozenset(h.lease.holder.node for h in self.taken_over if h.liveness in why)

    @property
    def silenced(self) -> frozenset[tuple[str, str]]:
        """(node name, boot id) of everybody who is taken over by time: the write must record a fencing fact about each.

        None about who is preempted: the storage silences it on this LUN alone. None about a reader.
        """
        writers = (h for h in self.taken_over if h.lease.mode is not Mode.PR)
        gone = (h.lease.holder for h in writers if h.liveness is Liveness.SILENT)
        return frozenset((holder.node, holder.boot_id) for holder in gone)

    def fresh(self, told: Mapping[ResourceId, int]) -> bool:
        """False only if all was held under tokens in ``told`` and nobody else could write meanwhile.

        Others write under CW too, so what was held in CW and is wanted in EX is fresh.
        """
        for resource, mode in self.wanted.items():
            lease = self.mine.get(resource)
            if lease is None or lease.holder != self.me or told.get(resource) != lease.token:
                return True
            if lease.mode is Mode.CW and mode is not Mode.CW:
                return True
        return False


def join(one: Mode, other: Mode) -> Mode:
    """The weakest mode that covers both."""
    return one if one is other else Mode.EX


def all_readable(leases: Collection[HeldLease]) -> Collection[HeldLease]:
    """Check a list of all leases for a decision that goes by their facts or volumes. Raises StoreUnavailable."""
    for held in leases:
        if held.lease.holder.boot_id == UNREADABLE:
            raise StoreUnavailable(f"the lease of {held.lease.resource} cannot be read", hint="enforcer who")
    return leases


def may_take_over(held: HeldLease) -> bool:
    """True if the holder is proven silent."""
    return held.liveness in (Liveness.FENCED, Liveness.REBOOTED, Liveness.SILENT)


def needs_takeover(held: HeldLease) -> bool:
    """True for a writer that is gone, and that would have its disk again if it came back before anybody took it."""
    gone = held.liveness in (Liveness.STRANDED, Liveness.PREEMPTIBLE, Liveness.SILENT)
    return gone and held.lease.mode is not Mode.PR


def judge(claims: Iterable[Claim], me: Holder, held: Iterable[HeldLease], *, preempts: bool = False) -> Ruling:
    """Hold the wanted set against all leases on its LUNs (more do no harm).

    ``preempts``: before it uses any of the set, the claimant makes itself the holder of the storage's reservation.
    """
    records = sorted(held, key=lambda h: (h.lease.resource, h.lease.holder.node, h.lease.holder.boot_id))
    ours = {h.lease.resource: h.lease for h in records if _same_boot(h.lease.holder, me)}
    claims = tuple(claims)
    takes_over = all(claim.takes_over for claim in claims)
    wanted = by_resource(claims)
    for resource, claim in wanted.items():
        if resource in ours:
            wanted[resource] = replace(claim, mode=join(ours[resource].mode, claim.mode))
    blocking: list[HeldLease] = []
    taken_over: list[HeldLease] = []
    for record in records:
        if not _same_boot(record.lease.holder, me) and _in_the_way(record, me, wanted, ours):
            preempted = preempts and record.liveness is Liveness.PREEMPTIBLE and record.lease.resource in wanted
            spared = not takes_over and needs_takeover(record)
            (taken_over if (preempted or may_take_over(record)) and not spared else blocking).append(record)
    mine = {r: ours[r] for r in wanted if r in ours}
    return Ruling(me, {r: claim.mode for r, claim in wanted.items()}, tuple(blocking), tuple(taken_over), mine, wanted)


def near(records: Iterable[_Record], wanted: Iterable[Claim | Lease | CleanRelease]) -> list[_Record]:
    """Leave out the records that cannot touch anything wanted. This looks at each, but calls no function for it.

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


def touched(records: Iterable[CleanRelease], leases: Collection[Lease]) -> list[CleanRelease]:
    """List the records of clean releases that a grant of these leases ends."""
    return [x for x in near(records, leases) if any(x.is_touched_by(y.resource, y.extents) for y in near(leases, [x]))]


def without(records: Iterable[_Record], gone: Collection[_Record]) -> tuple[_Record, ...]:
    """Leave out some records. Only those with the same name are compared."""
    names = {(each.resource.lun, each.resource.path) for each in gone}
    kept = [x for x in records if (x.resource.lun, x.resource.path) not in names or x not in gone]
    return tuple(kept)


def by_resource(claims: Iterable[Claim]) -> dict[ResourceId, Claim]:
    """In name order. Of several claims of one resource, one is made that covers all."""
    found: dict[ResourceId, Claim] = {}
    for claim in sorted(claims, key=lambda c: c.resource):
        other = found.setdefault(claim.resource, claim)
        if other is not claim:
            both = extents.union(claim.extents, other.extents)
            found[claim.resource] = Claim(claim.resource, join(claim.mode, other.mode), both)
    return found


def under_token(ours: Mapping[ResourceId, Lease], releases: Iterable[Release]) -> list[Release]:
    """Select the releases that may delete a lease of ``ours``, because it bears the very token that they name."""
    return [each for each in releases if each.resource in ours and ours[each.resource].token == each.token]


def check_released(lost: Collection[Release]) -> None:
    """Raise LeaseLost if some releases have not found their leases."""
    if lost:
        names = ", ".join(sorted(str(each.resource) for each in lost))
        raise LeaseLost(f"not held under token {max(each.token for each in lost)} any more: {names}")


def stays_clean(record: CleanRelease, leases: Iterable[Lease]) -> bool:
    """Tell whether none of these leases lets its holder write to the record's filesystem."""
    return not any(x.mode is not Mode.PR and record.is_touched_by(x.resource, x.extents) for x in leases)


def refusal(blocking: tuple[HeldLease, ...]) -> Denied:
    """Say who is in the way, and what to type if somebody is stranded and nobody lives."""
    live = [held for held in blocking if held.liveness is Liveness.LIVE]
    if live:
        first = live[0].lease
        reason = f"in use on {first.holder.node} since {first.since}" + (" by a reader" * (first.mode is Mode.PR))
        return Denied(Standing.ELSEWHERE, reason + _user(first) + _others(blocking), blocking)
    first = blocking[0].lease
    reason = f"stranded: {first.holder.node} (boot id {first.holder.boot_id}) is gone but may still write{_user(first)}"
    reason += f"; {doubt}" if (doubt := why_unproven(blocking[0])) else ""
    commands = dict.fromkeys(fence_command(held.lease.holder) for held in blocking)
    return Denied(Standing.ELSEWHERE, reason + _others(blocking), blocking, "; ".join(commands))


def as_one(answers: Sequence[Granted | Denied]) -> Granted | Denied:
    """Join the answers for the uses of a joint set. One refusal refuses the set."""
    grants = [each for each in answers if isinstance(each, Granted)]
    if refusals := [each for each in answers if isinstance(each, Denied)]:
        blocking = tuple(held for each in refusals for held in each.blocking)
        return refusal(blocking) if refusals[1:] and blocking else refusals[0]
    leases = tuple(lease for each in grants for lease in each.leases)
    return Granted(max(each.token for each in grants), leases, any(each.fresh for each in grants))


def taken_by(blocking: Iterable[HeldLease]) -> str:
    """Name the program that has taken the lease of a live holder, as the end of a reason; "" if none is known."""
    live = (held.lease for held in blocking if held.liveness is Liveness.LIVE)
    programs = (lease.facts.get("comm") for lease in live if not is_change(lease.resource))  # LVM's words name it
    return next((f"; the lease was taken by {program}" for program in programs if program), "")


def why_unproven(held: HeldLease) -> str:
    """Say what is unusual about a stranded lease; "" if its node is simply gone."""
    if held.lease.holder.boot_id.startswith(UNHEARD):
        said = f"{held.lease.holder.node} could see this LUN, and has not reported since the lease store was restored"
        return said + (", or is back and cannot prove that it is the same machine" if held.namesake else "")
    if held.namesake:
        return (
            f"{held.lease.holder.node} runs under boot id {held.namesake} now, but nothing proves that it is the same "
            "machine: two machines may have one name, as after the restore of a backup"
        )
    if held.liveness is Liveness.STRANDED and held.lease.guarantee is Guarantee.RESERVATION:
        return "it can be evicted once this node has reached the lease store for a whole ttl"
    return ""


def fence_command(holder: Holder) -> str:
    """The command by which an administrator vouches that this boot of the node is silent."""
    return f"enforcer fence confirm {holder.node} --boot-id {holder.boot_id}"


def check_fence(witness: Witness, known: Iterable[Holder], me: Holder, node: str, boot_id: str, *, force: bool) -> None:
    """Whether a fencing fact about a boot may be recorded; ``known`` are the holders of all leases.

    Raises EnforcerError: a boot id of which nothing is known is a slip of the pen, a live node is not silent.
    """
    present = witness.present.get(node)
    boots = {holder.boot_id for holder in known if holder.node == node}
    boots |= {boot for name, boot in witness.barred if name == node}
    if present is not None:
        boots.add(present.boot_id)
    if boot_id not in boots:
        told = f"known boot ids: {', '.join(sorted(boots))}" if boots else "the store knows nothing of that node"
        raise EnforcerError(f"{node} has no lease and no session of boot id {boot_id}; {told}", hint="enforcer who")
    if (node, boot_id) == (me.node, me.boot_id):
        raise EnforcerError("a running node cannot be confirmed fenced from itself", hint="run this on another node")
    if present is not None and boot_id.startswith(UNHEARD) and not force:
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


def _in_the_way(
    held: HeldLease, me: Holder, wanted: Mapping[ResourceId, Claim], ours: Mapping[ResourceId, Lease]
) -> bool:
    lease = held.lease
    if lease.holder.node == me.node and lease.resource in wanted:
        return True  # an earlier boot of ours: stores keep one record per resource and node, so it has to go
    return any(excludes(lease, claim) and not _handed_over(held, me, claim, ours.get(r)) for r, claim in wanted.items())


def excludes(lease: Lease, claim: Claim) -> bool:
    """The rule for what may lie side by side on two nodes: False if these two may."""
    one, other = lease.resource, claim.resource
    if one.meets(other):
        return not lease.mode.compatible(claim.mode)
    if one.lun != other.lun or not (lease.extents or claim.extents):
        return False
    if lease.extents and claim.extents:
        return extents.overlap(lease.extents, claim.extents)
    unknown, known = (other, one) if lease.extents else (one, other)
    return is_volume(unknown) and around(unknown).meets(known)  # it may lie anywhere on its disk


def _handed_over(held: HeldLease, me: Holder, claim: Claim, mine: Lease | None) -> bool:
    """True if the lease and the claim are the two sides of one hand-over. None begins with a node that is gone."""
    handover = claim.handover
    if handover is None or (held.lease.resource, held.lease.handover) != (claim.resource, handover):
        return False
    if mine is not None:
        return mine.handover == handover
    return handover.goes_to(me) and held.liveness is Liveness.LIVE


def _user(lease: Lease) -> str:
    """Name the pod or the pools that a lease is for."""
    users = [f"pod {lease.facts[POD]}"] if lease.facts.get(POD) else []
    users += map(str, pools_in(lease.facts))
    return f" ({', '.join(users)})" if users else ""


def _others(blocking: tuple[HeldLease, ...]) -> str:
    count = max(0, sum(not is_pool(held.lease.resource.lun) for held in blocking) - 1)
    return f", and {count} more in the way" if count else ""


def exclusive_only(claims: Iterable[Claim], promised: Guarantee) -> Guarantee:
    """What a grant of these may promise. A reservation lets one node write, so nothing shared is reserved.

    A reader promises nothing, so nothing is cut or reset for it.
    """
    claims = tuple(claims)
    if claims and all(claim.mode is Mode.PR for claim in claims):
        return Guarantee.NONE
    shared = any(claim.mode is not Mode.EX for claim in claims)
    return Guarantee.NONE if shared and promised is Guarantee.RESERVATION else promised


def weakest(promised: Guarantee, mine: Collection[Lease]) -> Guarantee:
    """What a grant may promise that writes these leases anew. What is in use already never comes to promise more.

    A pool may have some members that are cut, and others for which the machine is reset. A reset silences all.
    """
    before = {lease.guarantee for lease in mine if lease.mode is not Mode.PR}  # a reader wrote nothing
    if before <= {promised}:
        return promised
    mixed = {promised, *before} == SELF_FENCING and any(is_pool(lease.resource.lun) for lease in mine)
    return Guarantee.WATCHDOG if mixed else Guarantee.NONE
