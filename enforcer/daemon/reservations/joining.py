# SPDX-License-Identifier: GPL-2.0-or-later
"""The rules by which a node joins a LUN, or evicts another from it. No I/O: tools/model explores this very code.

A node reads the storage, then changes the roster by :func:`advance`, then does the step, and begins again. So:

A. Nothing is permitted until the storage lists only keys of members, and the store has said "ours" after that.
B. A path is registered only while it cannot carry a write. Under two of our three types, a registered path may write.
C. Only a key that was read before the store's word is preempted, and by name. A late command finds that key gone.
D. A lease is freed only when its holder's writes are known to have ended. A missing key does not prove that.
E. The reservation stays while a deposed boot may still write (``leaving.py``).
F. No key of another member is replaced, and nobody is evicted by a node that has one of its paths.
G. Nobody is evicted by a node that has missed its key while it lived (``comparison.py``), until the key shows.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from enum import Enum, auto

from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import HOST, Guarantee, Holder, Liveness
from enforcer.model.orphaned_reservations import all_keys
from enforcer.model.reservations.reservation import ReservationReport, ReservationType
from enforcer.model.reservations.roster import Boot, Roster, RosterMember, RosterRole, boot_of
from enforcer.storage.reservations.keys import is_our_key, is_same_node, key_of_node
from enforcer.stores.exclusion import may_take_over
from enforcer.stores.refusals import fence_command

MAX_WAITS = 8  # checks of another node's eviction before this one sends an abort too, which spoils the proof of both
IN_USE = "it was in use here before it was leased"
WITHOUT = "uses it without a reservation"
BY_HYPERVISOR = "hidden paths of a hypervisor"  # among a member's initiators: its key may come back after an eviction
DEPOSED = "this node was evicted from it, and a use from before has not ended"


@dataclass(frozen=True, slots=True)
class JoinGoal:
    """The aim of one run. With ``leases``, this node becomes a writer. Otherwise it only evicts the ``victims``."""

    me: RosterMember  # idle, with a key that was never used; it enters the roster if this boot is no member
    kind: ReservationType  # the type that this node's paths and leases need
    leases: frozenset[tuple[ResourceId, int]] = frozenset()  # with their tokens
    alone: bool = False  # they are for the whole LUN, and exclusive
    victims: frozenset[Boot] = frozenset()
    force: bool = False  # evict them even if they live
    nvme: bool = False
    in_use: bool = False
    on_paths: frozenset[int] = frozenset()  # the keys that this node's paths had when the run began
    lio: bool = False  # an abort may miss writes, or hang the storage: see ``eviction_method.py``
    passed_through: bool = False  # a reset proves nothing


@dataclass(frozen=True, slots=True)
class JoinProgress:
    """The steps that one run has done. The sets hold keys."""

    registered: int = 0  # the key
    reserved: bool = False
    preempted: frozenset[int] = frozenset()  # whatever the answer was
    aborted: frozenset[int] = frozenset()  # the storage has answered with success
    reset: frozenset[int] = frozenset()  # of barred members, gone from the storage before a reset that was answered
    waits_left: int = MAX_WAITS


class JoinOutcome(Enum):
    """The outcome of a run."""

    DONE = auto()
    REFUSED = auto()
    UNFIT = auto()  # the LUN must not be reserved now, and may be used without


@dataclass(frozen=True, slots=True)
class JoinStep:
    """The commands to send next, in the order of the fields, unless the run ends."""

    end: JoinOutcome | None = None
    reason: str = ""
    wait: bool = False
    register: bool = False
    reserve: bool = False
    preempt: tuple[int, ...] = ()
    convert: bool = False  # preempt its own key, which changes the type
    reset: frozenset[int] = frozenset()  # the LUN, for the members with these keys
    kind: ReservationType = ReservationType.WE
    plain: frozenset[int] = frozenset()  # the keys in ``preempt`` that get no abort
    drain: bool = False  # reset the LUN at the end, for keys that no barred member has


class BesideUnreserved(JoinStep):
    """The end of a join while another node writes without a reservation. That cause comes and goes."""


def progress_after(progress: JoinProgress, step: JoinStep, key: int, aborted: Iterable[int]) -> JoinProgress:
    """Return the progress after a step under ``key``. ``aborted`` lists the aborts that succeeded.

    A step that registers or reserves voids all earlier proofs: the storage may have forgotten, and taken new writes.
    """
    if step.register or step.reserve:
        progress = replace(progress, aborted=frozenset(), reset=frozenset())
    return JoinProgress(
        0 if step.convert else key if step.register else progress.registered,  # a conversion unregisters other paths
        progress.reserved or step.reserve,
        progress.preempted.union(step.preempt),
        progress.aborted.union(aborted),
        progress.reset | step.reset,
        progress.waits_left - 1 if step.wait else 0,
    )


def unbarred(roster: Roster, step: JoinStep) -> Roster:
    """Return the roster after a step that failed before it sent an abort.

    A member that only this step has counted stays a writer.
    """
    for member in roster.members:
        if member.role is RosterRole.BARRED and member.aborts == 1 and member.key in step.preempt:
            roster = roster.with_member(replace(member, role=RosterRole.WRITER, aborts=0))
    return roster


def describe_foreign(report: ReservationReport) -> str:
    """Describe a key or reservation that is not ours, or return ""."""
    if strange := sorted(key for key in all_keys(report) if not is_our_key(key)):
        return f"the key {strange[0]:#x} is registered there, which is not ours"
    return (
        f"it has a reservation of type {report.type}, which is not ours"
        if report.type not in (0, *ReservationType)
        else ""
    )


def unreserved_writer(roster: Roster, me: Boot) -> str:
    """Name a node that a first reservation would shut out of its part of the LUN; "" if there is none."""
    if any(member.role is RosterRole.WRITER for member in roster.members):
        return ""
    for held in roster.leases:
        lease, boot = held.lease, boot_of(held.lease.holder)
        writes = lease.mode is not Mode.PR and lease.guarantee is not Guarantee.RESERVATION and not may_take_over(held)
        if writes and lease.resource.path and boot != me and roster.member(boot) is None:
            return f"{lease.holder.node} {WITHOUT}"
    return ""


def reason_to_reserve(roster: Roster, me: Boot) -> str:
    """Return why the LUN must not be used without a reservation, or ""."""
    for member in roster.without(me).members:
        if member.is_deposed and not roster.leases_of(member.boot):
            off = fence_command(Holder(*member.boot, ""))
            return f"{member.node} was evicted from it, and may still write; end its uses, or once it is off: {off}"
    return ""


def advance(
    roster: Roster, report: ReservationReport, goal: JoinGoal, progress: JoinProgress, missed: Collection[str] = ()
) -> tuple[Roster, JoinStep]:
    """Return the roster to write, and the step to do next. ``report`` must be older than ``roster``.

    ``missed``: the nodes whose keys the storage does not show to this one.
    """
    if refusal := _check_preconditions(roster, report, goal):
        return roster, refusal
    after = _bar_victims(roster, report, goal)
    due = [m for m in after.members if m.role is RosterRole.BARRED and _is_blocking(after, m, goal)]
    if refusal := _check_missed_keys(roster, goal, due, missed):
        return roster, refusal
    if not goal.leases and not due:
        return after, JoinStep(JoinOutcome.DONE)
    if progress.waits_left and any(m.aborts and m == roster.member(m.boot) for m in due):
        return roster, JoinStep(wait=True)
    if refusal := _check_other_writers(after, report, goal, progress, due):
        return roster, refusal
    mine = after.member(goal.me.boot) or goal.me
    after = _displace_idle(after.with_member(mine), report, goal)
    shared = report.type == ReservationType.WEAR or any(
        m.role is RosterRole.WRITER for m in after.without(mine.boot).members
    )
    step = JoinStep(
        register=mine.role is RosterRole.IDLE and (progress.registered != mine.key or mine.key not in report.keys),
        reserve=not report.type,
        preempt=_keys_to_preempt(after, report, goal, progress, due),
        kind=ReservationType.WEAR if shared else goal.kind,
    )
    if step.register and goal.in_use:
        return roster, JoinStep(JoinOutcome.REFUSED, IN_USE)
    step = _adapt_for_lio(step, report, goal, due) if goal.lio else step
    if refusal := _check_provable(roster, goal, step):
        return roster, refusal
    if step.register or step.reserve or step.preempt:
        # A plain preemption counts too: it spoils the proof of another node's abort just as well.
        for member in due:  # without a reservation, it could write by paths that no abort of its key reaches
            sent = (member.key in step.preempt) + 2 * step.reserve
            after = after.with_member(replace(member, aborts=member.aborts + sent))
        return after, step
    if due:
        after, step = _record_evictions(after, report, goal, progress, due)
        if step.end is not JoinOutcome.DONE or not goal.leases:
            return after, step
    if mine.role is RosterRole.IDLE and report.holder == mine.key and report.type < goal.kind:
        return after, JoinStep(convert=True, kind=goal.kind)
    if not report.held_by(mine.key):
        return roster, JoinStep(JoinOutcome.REFUSED, f"the key {report.holder:#x} still holds its reservation")
    return after.with_member(replace(mine, role=RosterRole.WRITER)), JoinStep(JoinOutcome.DONE)


def _check_preconditions(roster: Roster, report: ReservationReport, goal: JoinGoal) -> JoinStep | None:
    """Find a reason not to touch the storage at all."""
    me, mine = goal.me, roster.member(goal.me.boot)
    if mine is not None and mine.is_deposed:
        return JoinStep(JoinOutcome.REFUSED, DEPOSED)
    if not goal.leases <= {(h.lease.resource, h.lease.token) for h in roster.leases_of(me.boot)}:
        return JoinStep(JoinOutcome.REFUSED, "the lease was taken over meanwhile")
    if reason := describe_foreign(report):
        return JoinStep(JoinOutcome.UNFIT, reason)
    if mine is not None and mine.role is RosterRole.WRITER and not report.held_by(mine.key):
        return JoinStep(JoinOutcome.REFUSED, "this node's reservation has vanished")
    for other in roster.without(me.boot).members:
        same = sorted(set(other.initiators) & set(me.initiators))
        if same and (other.role is not RosterRole.IDLE or other.node != me.node):
            reason = (
                f"the storage cannot tell this node from {other.node} (boot id {other.boot_id}): both are {same[0]}"
            )
            return JoinStep(
                JoinOutcome.REFUSED, f"{reason}; if that boot is over: {fence_command(Holder(*other.boot, ''))}"
            )
    if refusal := _check_shared_paths(roster, report, goal):
        return refusal
    for victim in sorted(goal.victims):
        leases, member = roster.leases_of(victim), roster.member(victim)
        barred = member is not None and member.role is RosterRole.BARRED
        if goal.force:
            if member is not None and member.role is RosterRole.WRITER and BY_HYPERVISOR in member.initiators:
                return JoinStep(
                    JoinOutcome.REFUSED, f"the hypervisor of {victim[0]} has several paths, and may register it again"
                )
            if (member is None or member.role is RosterRole.IDLE) and any(
                h.lease.guarantee is not Guarantee.RESERVATION for h in leases
            ):
                return JoinStep(JoinOutcome.REFUSED, f"{victim[0]} {WITHOUT}")
        elif any(h.lease.mode is Mode.CW for h in leases):
            return JoinStep(
                JoinOutcome.REFUSED, f"{victim[0]} has a cluster filesystem on it, so its cluster must fence it"
            )
        elif leases and not barred and not any(h.liveness is Liveness.PREEMPTIBLE for h in leases):
            return JoinStep(JoinOutcome.REFUSED, f"{victim[0]} is back")
    return None


def _check_shared_paths(roster: Roster, report: ReservationReport, goal: JoinGoal) -> JoinStep | None:
    """Find a node whose key lies on a path of this one. Whichever key that path gets, both can write by it."""
    me = goal.me
    others = [m for m in roster.without(me.boot).members if m.role is not RosterRole.IDLE or roster.leases_of(m.boot)]
    sharing = [member.boot for member in others if member.key in goal.on_paths]
    for held in roster.leases:  # an older version has no roster, and a restored store may have lost an entry
        boot = boot_of(held.lease.holder)
        unlisted = roster.member(boot) is None and held.lease.guarantee is Guarantee.RESERVATION
        has_key = any(is_same_node(key, key_of_node(boot[0])) for key in goal.on_paths)
        if unlisted and has_key and boot[0] != me.node and not may_take_over(held):
            sharing.append(boot)
    if not sharing:
        return None
    reason = (
        f"the storage cannot tell this node from {sharing[0][0]}: both have one path, as guests of one hypervisor do"
    )
    off = fence_command(Holder(*sharing[0], ""))
    return JoinStep(JoinOutcome.REFUSED if report.type else JoinOutcome.UNFIT, f"{reason}; if that node is off: {off}")


def _bar_victims(roster: Roster, report: ReservationReport, goal: JoinGoal) -> Roster:
    """Bar the victims, and whoever may write without a lease. Free the leases of a victim that never began to write."""
    for member in roster.without(goal.me.boot).members:
        leased, wanted = bool(roster.leases_of(member.boot)), member.boot in goal.victims
        writes = member.role is RosterRole.WRITER and (wanted or not leased)
        unproven = member.role is RosterRole.EVICTED and (not report.type or (wanted and leased))
        if writes or unproven:
            roster = roster.with_member(replace(member, role=RosterRole.BARRED, aborts=0 if writes else 2))
    for victim in sorted(goal.victims):
        entry = roster.member(victim)
        leases = [h for h in roster.leases_of(victim) if h.lease.guarantee is Guarantee.RESERVATION]
        if not leases or (entry is not None and entry.role is not RosterRole.IDLE):
            continue
        # An older version reserves whole SCSI disks without a roster, and a restored store may have lost an entry.
        node = key_of_node(victim[0])
        keys = sorted((key for key in report.keys if is_same_node(key, node)), key=lambda key: key != report.holder)
        if entry is None and (keys or (not goal.nvme and any(not h.lease.resource.path for h in leases))):
            roster = roster.with_member(RosterMember(*victim, keys[0] if keys else node, RosterRole.BARRED))
        else:
            roster = roster.without(victim).without_leases(leases)
    return roster


def _is_blocking(roster: Roster, barred: RosterMember, goal: JoinGoal) -> bool:
    """Return True if a barred member must be evicted now.

    As long as a barred member has its leases, they keep other nodes off its sectors.
    """
    return barred.boot in goal.victims or not roster.leases_of(barred.boot)


def _check_missed_keys(
    roster: Roster, goal: JoinGoal, due: list[RosterMember], missed: Collection[str]
) -> JoinStep | None:
    """Find a node that no command of this one would shut out. An idle member needs none: it has never written."""
    unlisted = (boot for boot in sorted(goal.victims) if roster.member(boot) is None and roster.leases_of(boot))
    for boot in (*(member.boot for member in due), *unlisted):
        if boot[0] in missed:
            reason = (
                f"the storage keeps separate reservations for this node and {boot[0]}, so it cannot shut that one out"
            )
            return JoinStep(JoinOutcome.REFUSED, f"{reason}; once it is off: {fence_command(Holder(*boot, ''))}")
    return None


def _check_other_writers(
    roster: Roster, report: ReservationReport, goal: JoinGoal, progress: JoinProgress, due: list[RosterMember]
) -> JoinStep | None:
    """Find a node that writes by right, and that our reservation would shut out, or whose own we would take."""
    others = roster.without(goal.me.boot, *(member.boot for member in due))
    is_new = not report.type or progress.reserved
    for held in roster.leases:
        lease, member = held.lease, roster.member(boot_of(held.lease.holder))
        if boot_of(lease.holder) == goal.me.boot or lease.mode is Mode.PR or may_take_over(held):
            continue
        if member is None and lease.mode is Mode.EX and not lease.resource.path:
            return JoinStep(JoinOutcome.REFUSED, f"{lease.holder.node} has its lease now")
        idle, holds = (
            member is None or member.role is RosterRole.IDLE,
            member is not None and member.key == report.holder,
        )
        if (is_new or holds) and idle and lease.guarantee is not Guarantee.RESERVATION:
            return BesideUnreserved(JoinOutcome.UNFIT, f"{lease.holder.node} {WITHOUT}")
    for member in others.members:
        if member.role is RosterRole.WRITER and not report.type and member.key not in report.keys:
            return JoinStep(JoinOutcome.UNFIT, f"the reservation of {member.node} has vanished")
        if member.role in (RosterRole.WRITER, RosterRole.BARRED) and report.type not in (0, ReservationType.WEAR):
            return JoinStep(
                JoinOutcome.REFUSED, f"{member.node} has reserved all of it until its uses there have ended"
            )
    return None


def _displace_idle(roster: Roster, report: ReservationReport, goal: JoinGoal) -> Roster:
    """Remove the idle members whose keys a new writer has to preempt, or lie on this node's paths."""
    idle = [m for m in roster.without(goal.me.boot).members if m.role is RosterRole.IDLE]
    preempted = (m.boot for m in idle if goal.leases and (goal.alone or m.key == report.holder))
    return roster.without(*preempted, *(m.boot for m in idle if m.key in goal.on_paths))


def _keys_to_preempt(
    roster: Roster, report: ReservationReport, goal: JoinGoal, progress: JoinProgress, due: list[RosterMember]
) -> tuple[int, ...]:
    """List the keys to preempt, in order.

    The holder comes last: nvmet lets a holder preempt nobody. Under WE, a key that stays can do no harm.
    """
    entitled = {m.key for m in roster.members if m.role is not RosterRole.EVICTED and m not in due}
    registered = {m.boot for m in roster.members if m.key in report.keys}
    # A restored store may have lost the entry of a node that writes. That node enters itself again.
    unlisted = {
        key_of_node(h.lease.holder.node)
        for h in roster.leases
        if h.liveness is Liveness.LIVE and h.lease.mode is not Mode.PR and report.type == ReservationType.WEAR
        if boot_of(h.lease.holder) not in {goal.me.boot, *registered, *goal.victims}
    }
    keys = {key for key in all_keys(report) - entitled if not any(is_same_node(key, node) for node in unlisted)}
    if report.type == ReservationType.WE:
        keys -= progress.preempted - {report.holder}
    return tuple(sorted(keys, key=lambda key: (key == report.holder, key)))


def _adapt_for_lio(step: JoinStep, report: ReservationReport, goal: JoinGoal, due: list[RosterMember]) -> JoinStep:
    """Replace the aborts of a step by a reset. Behind a hypervisor, keep the one abort that waits for writes.

    That is the abort of the holder's key. Under WEAR, the storage shows who that is only if there is no other key.
    """
    keys = frozenset(step.preempt)
    if goal.passed_through:
        return replace(step, plain=keys - (report.keys if len(report.keys) == 1 else {report.holder}))
    # A boot that was fenced is no member, and may have left a write inside. With members due, _record_evictions resets.
    return replace(step, plain=keys, drain=bool(keys) and not due)


def _check_provable(roster: Roster, goal: JoinGoal, step: JoinStep) -> JoinStep | None:
    """Find a holder that the step would shut out, although nothing could free its leases afterwards."""
    for member in roster.members if goal.passed_through else ():
        if member.role is RosterRole.WRITER and member.key in step.plain and roster.leases_of(member.boot):
            reason = f"LIO behind a hypervisor cannot show that the writes of {member.node} have ended"
            return JoinStep(JoinOutcome.REFUSED, f"{reason}; once it is off: {fence_command(Holder(*member.boot, ''))}")
    return None


def _record_evictions(
    roster: Roster, report: ReservationReport, goal: JoinGoal, progress: JoinProgress, due: list[RosterMember]
) -> tuple[Roster, JoinStep]:
    """Record the evictions that are proven, and free their leases.

    On SCSI only the first abort is proof. After one without an answer, the victim may register one more path. A second
    abort then succeeds at once, while a write by the old paths still lies inside the storage.
    """
    unproven = []
    for member in due:
        aborted = member.key in progress.aborted and (goal.nvme or member.aborts == 1)
        if member.key not in report.keys and (aborted or member.key in progress.reset):
            leases = roster.leases_of(member.boot)
            host = next((held.lease.facts[HOST] for held in leases if HOST in held.lease.facts), member.host)
            roster = roster.with_member(replace(member, role=RosterRole.EVICTED, host=host)).without_leases(leases)
        else:
            unproven.append(member)
    if not unproven:
        return roster, JoinStep(JoinOutcome.DONE)
    if not (goal.nvme or goal.passed_through):
        return roster, JoinStep(reset=frozenset(member.key for member in unproven))
    reason = f"no abort has shown that the writes of {unproven[0].node} have ended"
    return roster, JoinStep(
        JoinOutcome.REFUSED, f"{reason}; once it is off: {fence_command(Holder(*unproven[0].boot, ''))}"
    )
