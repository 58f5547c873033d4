# SPDX-License-Identifier: GPL-2.0-or-later
"""The rules by which a member stays or leaves. No I/O. Each ``report`` must be older than its ``roster``."""

from __future__ import annotations

from dataclasses import replace
from enum import Enum, auto

from enforcer.daemon.reservations import joining
from enforcer.model.lease import Guarantee
from enforcer.model.orphaned_reservations import all_keys
from enforcer.model.reservations.reservation import ReservationReport, ReservationType
from enforcer.model.reservations.roster import Boot, Roster, RosterMember, RosterRole, boot_of
from enforcer.storage.reservations.keys import is_kept, is_same_node, key_of_node
from enforcer.util.errors import EnforcerError


class MemberStatus(Enum):
    """The state of a node that uses a LUN."""

    SOUND = auto()
    VANISHED = auto()  # its reservation has; it may write on, and so may everybody else
    DEPOSED = auto()


def leave(roster: Roster, report: ReservationReport | None, me: Boot) -> tuple[Roster, tuple[int, ...]]:
    """Return the roster after this boot's last use has ended, and the keys to unregister then.

    It stays as an idle member while its key may be all that holds a deposed boot back, or if the storage does not
    answer. An older version kept no roster: its keys say that somebody was preempted, and nothing ends that.
    """
    mine = roster.member(me)
    others = roster.without(me, *(m.boot for m in roster.members if m.node == me[0] and m.role is RosterRole.IDLE))
    staying = (
        others.with_member(replace(mine, role=RosterRole.IDLE)) if mine is not None and not mine.is_deposed else others
    )
    if report is None:
        return staying, ()
    own = {key for key in all_keys(report) if is_same_node(key, key_of_node(me[0]))} - {m.key for m in others.members}
    if any(h.namesake == me[1] for h in roster.leases):  # another machine has this name, and so has such keys
        own &= {mine.key} if mine is not None else set()
    needed = any(m.is_deposed for m in others.members) or any(map(is_kept, own))
    if report.type == ReservationType.WEAR:
        holds = bool(own) and not any(m.key in report.keys and not m.is_deposed for m in others.members)
    else:
        holds = report.holder in own
    return (staying, ()) if needed and holds else (others, tuple(sorted(own)))


def writer_status(report: ReservationReport, key: int) -> MemberStatus:
    """Return the status of a writer with this key, from the storage's report alone."""
    if report.refuses(key):
        return MemberStatus.DEPOSED
    return MemberStatus.SOUND if report.held_by(key) else MemberStatus.VANISHED


def examine(roster: Roster, report: ReservationReport, me: RosterMember) -> tuple[Roster, MemberStatus]:
    """Check a node that uses a LUN against the roster and the storage.

    ``me`` is its entry as it remembers it, or one with key 0.

    It never registers again: another node may have written while the storage knew of no reservation.
    """
    mine = roster.member(me.boot)
    if mine is not None and mine.is_deposed:
        # An eviction may fail. Until it is proven, nobody has its leases, and only the storage can shut it out.
        spared = mine.role is RosterRole.BARRED and roster.leases_of(me.boot)
        return roster, writer_status(report, mine.key) if spared else MemberStatus.DEPOSED
    promised = any(h.lease.guarantee is Guarantee.RESERVATION for h in roster.leases_of(me.boot))
    if me.role is RosterRole.IDLE and (mine.role is RosterRole.IDLE if mine is not None else not promised):
        return roster, MemberStatus.SOUND  # its uses promise no reservation
    # Without its entry, it was upgraded under a use, or the store was restored.
    own = sorted(key for key in report.keys if is_same_node(key, key_of_node(me.node)))
    known = [each.key for each in (me, mine) if each is not None and each.key]
    key = next((key for key in (*known, *([] if known else own)) if key in report.keys), known[0] if known else 0)
    found = MemberStatus.DEPOSED if me.is_deposed else writer_status(report, key)
    if found is MemberStatus.VANISHED:
        return without_promises(roster, me.boot).without(me.boot), found
    role = RosterRole.WRITER if found is MemberStatus.SOUND else RosterRole.BARRED
    return roster.with_member(replace(mine or me, key=key or key_of_node(me.node), role=role)), found


def without_promises(roster: Roster, me: Boot) -> Roster:
    """The roster in which no lease of this boot promises a reservation."""
    leases = (
        replace(h, lease=replace(h.lease, guarantee=Guarantee.NONE))
        if boot_of(h.lease.holder) == me and h.lease.guarantee is Guarantee.RESERVATION
        else h
        for h in roster.leases
    )
    return Roster(roster.members, tuple(leases))


def lower_promises(me: Boot, roster: Roster) -> tuple[Roster, None]:
    """Return the roster without this boot's promises.

    Raises EnforcerError if the lease was taken over, or only a reservation holds another node back.
    """
    if not roster.leases_of(me) or ((mine := roster.member(me)) is not None and mine.is_deposed):
        raise EnforcerError("the lease was taken over meanwhile")
    if reason := joining.reason_to_reserve(roster, me):
        raise EnforcerError(reason)
    return without_promises(roster, me), None
