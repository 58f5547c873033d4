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
from enforcer.model.outlasting import all_keys
from enforcer.model.reservations.reservation import Kind, Report
from enforcer.model.reservations.roster import Boot, Member, Role, Roster, boot_of
from enforcer.storage.reservations.keys import is_key, key_of_node, same_node
from enforcer.stores.claims import fence_command, may_take_over

PATIENCE = 8  # looks at another node's eviction before this one sends an abort too, which spoils the proof of both
IN_USE = "it was in use here before it was leased"
WITHOUT = "uses it without a reservation"
BY_HYPERVISOR = "hidden paths of a hypervisor"  # among a member's initiators: its key may come back after an eviction
DEPOSED = "this node was evicted from it, and a use from before has not ended"


@dataclass(frozen=True, slots=True)
class Goal:
    """The aim of one run. With ``leases``, this node becomes a writer. Otherwise it only evicts the ``victims``."""

    me: Member  # idle, with a key that was never used; it enters the roster if this boot is no member
    kind: Kind  # the type that this node's paths and leases need
    leases: frozenset[tuple[ResourceId, int]] = frozenset()  # with their tokens
    alone: bool = False  # they are for the whole LUN, and exclusive
    victims: frozenset[Boot] = frozenset()
    force: bool = False  # evict them even if they live
    nvme: bool = False
    in_use: bool = False
    on_paths: frozenset[int] = frozenset()  # the keys that this node's paths had when the run began
    lio: bool = False  # an abort may miss writes, or hang the storage: see ``method.py``
    passed_through: bool = False  # a reset proves nothing


@dataclass(frozen=True, slots=True)
class Progress:
    """The steps that one run has done. The sets hold keys."""

    registered: int = 0  # the key
    reserved: bool = False
    preempted: frozenset[int] = frozenset()  # whatever the answer was
    aborted: frozenset[int] = frozenset()  # the storage has answered with success
    reset: frozenset[int] = frozenset()  # of barred members, gone from the storage before a reset that was answered
    patience: int = PATIENCE


class End(Enum):
    """The end of a run."""

    DONE = auto()
    REFUSED = auto()
    UNFIT = auto()  # the LUN must not be reserved now, and may be used without


@dataclass(frozen=True, slots=True)
class Step:
    """The commands to send next, in the order of the fields, unless the run ends."""

    end: End | None = None
    why: str = ""
    wait: bool = False
    register: bool = False
    reserve: bool = False
    preempt: tuple[int, ...] = ()
    convert: bool = False  # preempt its own key, which changes the type
    reset: frozenset[int] = frozenset()  # the LUN, for the members with these keys
    kind: Kind = Kind.WE
    plain: frozenset[int] = frozenset()  # the keys in ``preempt`` that get no abort
    drain: bool = False  # reset the LUN at the end, for keys that no barred member has


class BesideUnreserved(Step):
    """The end of a join while another node writes without a reservation. That cause comes and goes."""


def done(progress: Progress, step: Step, key: int, aborted: Iterable[int]) -> Progress:
    """The progress after a step under ``key``. ``aborted``: the aborts that were answered with success.

    A step that registers or reserves voids all earlier proofs: the storage may have forgotten, and taken new writes.
    """
    if step.register or step.reserve:
        progress = replace(progress, aborted=frozenset(), reset=frozenset())
    return Progress(
        0 if step.convert else key if step.register else progress.registered,  # a conversion unregisters other paths
        progress.reserved or step.reserve,
        progress.preempted.union(step.preempt),
        progress.aborted.union(aborted),
        progress.reset | step.reset,
        progress.patience - 1 if step.wait else 0,
    )


def unbarred(roster: Roster, step: Step) -> Roster:
    """The roster after a step that has failed before it sent an abort. Whom only that step has counted writes on."""
    for member in roster.members:
        if member.role is Role.BARRED and member.aborts == 1 and member.key in step.preempt:
            roster = roster.entering(replace(member, role=Role.WRITER, aborts=0))
    return roster


def foreign(report: Report) -> str:
    """Say which key or reservation is none of ours; "" if there is none."""
    if strange := sorted(key for key in all_keys(report) if not is_key(key)):
        return f"the key {strange[0]:#x} is registered there, which is not ours"
    return f"it has a reservation of type {report.type}, which is not ours" if report.type not in (0, *Kind) else ""


def unreserved_writer(roster: Roster, me: Boot) -> str:
    """Name a node that a first reservation would shut out of its part of the LUN; "" if there is none."""
    if any(member.role is Role.WRITER for member in roster.members):
        return ""
    for held in roster.leases:
        lease, boot = held.lease, boot_of(held.lease.holder)
        writes = lease.mode is not Mode.PR and lease.guarantee is not Guarantee.RESERVATION and not may_take_over(held)
        if writes and lease.resource.path and boot != me and roster.member(boot) is None:
            return f"{lease.holder.node} {WITHOUT}"
    return ""


def needs_reservation(roster: Roster, me: Boot) -> str:
    """Say why the LUN must not be used without a reservation, or ""."""
    for member in roster.without(me).members:
        if member.deposed and not roster.leases_of(member.boot):
            off = fence_command(Holder(*member.boot, ""))
            return f"{member.node} was evicted from it, and may still write; end its uses, or once it is off: {off}"
    return ""


def advance(
    roster: Roster, report: Report, goal: Goal, progress: Progress, missed: Collection[str] = ()
) -> tuple[Roster, Step]:
    """The roster to write, and the step to do after that. ``report`` must be older than ``roster``.

    ``missed``: the nodes whose keys the storage does not show to this one.
    """
    if refusal := _against(roster, report, goal):
        return roster, refusal
    after = _barring(roster, report, goal)
    due = [m for m in after.members if m.role is Role.BARRED and _in_the_way(after, m, goal)]
    if refusal := _against_unseen(roster, goal, due, missed):
        return roster, refusal
    if not goal.leases and not due:
        return after, Step(End.DONE)
    if progress.patience and any(m.aborts and m == roster.member(m.boot) for m in due):
        return roster, Step(wait=True)
    if refusal := _against_reserving(after, report, goal, progress, due):
        return roster, refusal
    mine = after.member(goal.me.boot) or goal.me
    after = _displacing(after.entering(mine), report, goal)
    shared = report.type == Kind.WEAR or any(m.role is Role.WRITER for m in after.without(mine.boot).members)
    step = Step(
        register=mine.role is Role.IDLE and (progress.registered != mine.key or mine.key not in report.keys),
        reserve=not report.type,
        preempt=_to_preempt(after, report, goal, progress, due),
        kind=Kind.WEAR if shared else goal.kind,
    )
    if step.register and goal.in_use:
        return roster, Step(End.REFUSED, IN_USE)
    step = _for_lio(step, report, goal, due) if goal.lio else step
    if refusal := _against_unprovable(roster, goal, step):
        return roster, refusal
    if step.register or step.reserve or step.preempt:
        # A plain preemption counts too: it spoils the proof of another node's abort just as well.
        for member in due:  # without a reservation, it could write by paths that no abort of its key reaches
            sent = (member.key in step.preempt) + 2 * step.reserve
            after = after.entering(replace(member, aborts=member.aborts + sent))
        return after, step
    if due:
        after, step = _proving(after, report, goal, progress, due)
        if step.end is not End.DONE or not goal.leases:
            return after, step
    if mine.role is Role.IDLE and report.holder == mine.key and report.type < goal.kind:
        return after, Step(convert=True, kind=goal.kind)
    if not report.held_by(mine.key):
        return roster, Step(End.REFUSED, f"the key {report.holder:#x} still holds its reservation")
    return after.entering(replace(mine, role=Role.WRITER)), Step(End.DONE)


def _against(roster: Roster, report: Report, goal: Goal) -> Step | None:
    """Find a reason not to touch the storage at all."""
    me, mine = goal.me, roster.member(goal.me.boot)
    if mine is not None and mine.deposed:
        return Step(End.REFUSED, DEPOSED)
    if not goal.leases <= {(h.lease.resource, h.lease.token) for h in roster.leases_of(me.boot)}:
        return Step(End.REFUSED, "the lease was taken over meanwhile")
    if why := foreign(report):
        return Step(End.UNFIT, why)
    if mine is not None and mine.role is Role.WRITER and not report.held_by(mine.key):
        return Step(End.REFUSED, "this node's reservation has vanished")
    for other in roster.without(me.boot).members:
        same = sorted(set(other.initiators) & set(me.initiators))
        if same and (other.role is not Role.IDLE or other.node != me.node):
            why = f"the storage cannot tell this node from {other.node} (boot id {other.boot_id}): both are {same[0]}"
            return Step(End.REFUSED, f"{why}; if that boot is over: {fence_command(Holder(*other.boot, ''))}")
    if refusal := _against_sharing(roster, report, goal):
        return refusal
    for victim in sorted(goal.victims):
        leases, member = roster.leases_of(victim), roster.member(victim)
        barred = member is not None and member.role is Role.BARRED
        if goal.force:
            if member is not None and member.role is Role.WRITER and BY_HYPERVISOR in member.initiators:
                return Step(End.REFUSED, f"the hypervisor of {victim[0]} has several paths, and may register it again")
            if (member is None or member.role is Role.IDLE) and any(
                h.lease.guarantee is not Guarantee.RESERVATION for h in leases
            ):
                return Step(End.REFUSED, f"{victim[0]} {WITHOUT}")
        elif any(h.lease.mode is Mode.CW for h in leases):
            return Step(End.REFUSED, f"{victim[0]} has a cluster filesystem on it, so its cluster must fence it")
        elif leases and not barred and not any(h.liveness is Liveness.PREEMPTIBLE for h in leases):
            return Step(End.REFUSED, f"{victim[0]} is back")
    return None


def _against_sharing(roster: Roster, report: Report, goal: Goal) -> Step | None:
    """Find a node whose key lies on a path of this one. Whichever key that path gets, both can write by it."""
    me = goal.me
    others = [m for m in roster.without(me.boot).members if m.role is not Role.IDLE or roster.leases_of(m.boot)]
    sharing = [member.boot for member in others if member.key in goal.on_paths]
    for held in roster.leases:  # an older version has no roster, and a restored store may have lost an entry
        boot = boot_of(held.lease.holder)
        unlisted = roster.member(boot) is None and held.lease.guarantee is Guarantee.RESERVATION
        has_key = any(same_node(key, key_of_node(boot[0])) for key in goal.on_paths)
        if unlisted and has_key and boot[0] != me.node and not may_take_over(held):
            sharing.append(boot)
    if not sharing:
        return None
    why = f"the storage cannot tell this node from {sharing[0][0]}: both have one path, as guests of one hypervisor do"
    off = fence_command(Holder(*sharing[0], ""))
    return Step(End.REFUSED if report.type else End.UNFIT, f"{why}; if that node is off: {off}")


def _barring(roster: Roster, report: Report, goal: Goal) -> Roster:
    """Bar the victims, and whoever may write without a lease. Free the leases of a victim that never began to write."""
    for member in roster.without(goal.me.boot).members:
        leased, wanted = bool(roster.leases_of(member.boot)), member.boot in goal.victims
        writes = member.role is Role.WRITER and (wanted or not leased)
        unproven = member.role is Role.EVICTED and (not report.type or (wanted and leased))
        if writes or unproven:
            roster = roster.entering(replace(member, role=Role.BARRED, aborts=0 if writes else 2))
    for victim in sorted(goal.victims):
        entry = roster.member(victim)
        leases = [h for h in roster.leases_of(victim) if h.lease.guarantee is Guarantee.RESERVATION]
        if not leases or (entry is not None and entry.role is not Role.IDLE):
            continue
        # An older version reserves whole SCSI disks without a roster, and a restored store may have lost an entry.
        node = key_of_node(victim[0])
        keys = sorted((key for key in report.keys if same_node(key, node)), key=lambda key: key != report.holder)
        if entry is None and (keys or (not goal.nvme and any(not h.lease.resource.path for h in leases))):
            roster = roster.entering(Member(*victim, keys[0] if keys else node, Role.BARRED))
        else:
            roster = roster.without(victim).freeing(leases)
    return roster


def _in_the_way(roster: Roster, barred: Member, goal: Goal) -> bool:
    """As long as a barred member has its leases, they keep other nodes off its sectors."""
    return barred.boot in goal.victims or not roster.leases_of(barred.boot)


def _against_unseen(roster: Roster, goal: Goal, due: list[Member], missed: Collection[str]) -> Step | None:
    """Find a node that no command of this one would shut out. An idle member needs none: it has never written."""
    unlisted = (boot for boot in sorted(goal.victims) if roster.member(boot) is None and roster.leases_of(boot))
    for boot in (*(member.boot for member in due), *unlisted):
        if boot[0] in missed:
            why = f"the storage keeps separate reservations for this node and {boot[0]}, so it cannot shut that one out"
            return Step(End.REFUSED, f"{why}; once it is off: {fence_command(Holder(*boot, ''))}")
    return None


def _against_reserving(
    roster: Roster, report: Report, goal: Goal, progress: Progress, due: list[Member]
) -> Step | None:
    """Find a node that writes by right, and that our reservation would shut out, or whose own we would take."""
    others = roster.without(goal.me.boot, *(member.boot for member in due))
    anew = not report.type or progress.reserved
    for held in roster.leases:
        lease, member = held.lease, roster.member(boot_of(held.lease.holder))
        if boot_of(lease.holder) == goal.me.boot or lease.mode is Mode.PR or may_take_over(held):
            continue
        if member is None and lease.mode is Mode.EX and not lease.resource.path:
            return Step(End.REFUSED, f"{lease.holder.node} has its lease now")
        idle, holds = member is None or member.role is Role.IDLE, member is not None and member.key == report.holder
        if (anew or holds) and idle and lease.guarantee is not Guarantee.RESERVATION:
            return BesideUnreserved(End.UNFIT, f"{lease.holder.node} {WITHOUT}")
    for member in others.members:
        if member.role is Role.WRITER and not report.type and member.key not in report.keys:
            return Step(End.UNFIT, f"the reservation of {member.node} has vanished")
        if member.role in (Role.WRITER, Role.BARRED) and report.type not in (0, Kind.WEAR):
            return Step(End.REFUSED, f"{member.node} has reserved all of it until its uses there have ended")
    return None


def _displacing(roster: Roster, report: Report, goal: Goal) -> Roster:
    """Remove the idle members whose keys a new writer has to preempt, or lie on this node's paths."""
    idle = [m for m in roster.without(goal.me.boot).members if m.role is Role.IDLE]
    preempted = (m.boot for m in idle if goal.leases and (goal.alone or m.key == report.holder))
    return roster.without(*preempted, *(m.boot for m in idle if m.key in goal.on_paths))


def _to_preempt(roster: Roster, report: Report, goal: Goal, progress: Progress, due: list[Member]) -> tuple[int, ...]:
    """The holder comes last: nvmet lets a holder preempt nobody. Under WE, a key that stays can do no harm."""
    entitled = {m.key for m in roster.members if m.role is not Role.EVICTED and m not in due}
    registered = {m.boot for m in roster.members if m.key in report.keys}
    # A restored store may have lost the entry of a node that writes. That node enters itself again.
    unlisted = {
        key_of_node(h.lease.holder.node)
        for h in roster.leases
        if h.liveness is Liveness.LIVE and h.lease.mode is not Mode.PR and report.type == Kind.WEAR
        if boot_of(h.lease.holder) not in {goal.me.boot, *registered, *goal.victims}
    }
    keys = {key for key in all_keys(report) - entitled if not any(same_node(key, node) for node in unlisted)}
    if report.type == Kind.WE:
        keys -= progress.preempted - {report.holder}
    return tuple(sorted(keys, key=lambda key: (key == report.holder, key)))


def _for_lio(step: Step, report: Report, goal: Goal, due: list[Member]) -> Step:
    """Replace the aborts of a step by a reset. Behind a hypervisor, keep the one abort that waits for writes.

    That is the abort of the holder's key. Under WEAR, the storage shows who that is only if there is no other key.
    """
    keys = frozenset(step.preempt)
    if goal.passed_through:
        return replace(step, plain=keys - (report.keys if len(report.keys) == 1 else {report.holder}))
    # A boot that was fenced is no member, and may have left a write inside. With members due, _proving resets.
    return replace(step, plain=keys, drain=bool(keys) and not due)


def _against_unprovable(roster: Roster, goal: Goal, step: Step) -> Step | None:
    """Find a holder that the step would shut out, although nothing could free its leases afterwards."""
    for member in roster.members if goal.passed_through else ():
        if member.role is Role.WRITER and member.key in step.plain and roster.leases_of(member.boot):
            why = f"LIO behind a hypervisor cannot show that the writes of {member.node} have ended"
            return Step(End.REFUSED, f"{why}; once it is off: {fence_command(Holder(*member.boot, ''))}")
    return None


def _proving(roster: Roster, report: Report, goal: Goal, progress: Progress, due: list[Member]) -> tuple[Roster, Step]:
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
            roster = roster.entering(replace(member, role=Role.EVICTED, host=host)).freeing(leases)
        else:
            unproven.append(member)
    if not unproven:
        return roster, Step(End.DONE)
    if not (goal.nvme or goal.passed_through):
        return roster, Step(reset=frozenset(member.key for member in unproven))
    why = f"no abort has shown that the writes of {unproven[0].node} have ended"
    return roster, Step(End.REFUSED, f"{why}; once it is off: {fence_command(Holder(*unproven[0].boot, ''))}")
