# SPDX-License-Identifier: GPL-2.0-or-later
"""The rules by which a member stays or leaves. No I/O. Each ``report`` must be older than its ``roster``."""

from __future__ import annotations

from dataclasses import replace
from enum import Enum, auto

from enforcer.model.lease import Guarantee
from enforcer.model.outlasting import all_keys
from enforcer.model.reservations.reservation import Kind, Report
from enforcer.model.reservations.roster import Boot, Member, Role, Roster, boot_of
from enforcer.storage.reservations.keys import is_kept, key_of_node, same_node


class Standing(Enum):
    """The state of a node that uses a LUN."""

    SOUND = auto()
    VANISHED = auto()  # its reservation has; it may write on, and so may everybody else
    DEPOSED = auto()


def leave(roster: Roster, report: Report | None, me: Boot) -> tuple[Roster, tuple[int, ...]]:
    """The roster after this boot's last use has ended, and the keys to unregister then.

    It stays as an idle member while its key may be all that holds a deposed boot back, or if the storage does not
    answer. An older version kept no roster: its keys say that somebody was preempted, and nothing ends that.
    """
    mine = roster.member(me)
    others = roster.without(me, *(m.boot for m in roster.members if m.node == me[0] and m.role is Role.IDLE))
    staying = others.entering(replace(mine, role=Role.IDLE)) if mine is not None and not mine.deposed else others
    if report is None:
        return staying, ()
    own = {key for key in all_keys(report) if same_node(key, key_of_node(me[0]))} - {m.key for m in others.members}
    if any(h.namesake == me[1] for h in roster.leases):  # another machine has this name, and so has such keys
        own &= {mine.key} if mine is not None else set()
    needed = any(m.deposed for m in others.members) or any(map(is_kept, own))
    if report.type == Kind.WEAR:
        holds = bool(own) and not any(m.key in report.keys and not m.deposed for m in others.members)
    else:
        holds = report.holder in own
    return (staying, ()) if needed and holds else (others, tuple(sorted(own)))


def standing(report: Report, key: int) -> Standing:
    """The state of a writer with this key, by the storage's word alone."""
    if report.refuses(key):
        return Standing.DEPOSED
    return Standing.SOUND if report.held_by(key) else Standing.VANISHED


def examine(roster: Roster, report: Report, me: Member) -> tuple[Roster, Standing]:
    """Hold a node that uses a LUN against roster and storage. ``me``: its entry as it remembers it, or with key 0.

    It never registers again: another node may have written while the storage knew of no reservation.
    """
    mine = roster.member(me.boot)
    if mine is not None and mine.deposed:
        # An eviction may fail. Until it is proven, nobody has its leases, and only the storage can shut it out.
        spared = mine.role is Role.BARRED and roster.leases_of(me.boot)
        return roster, standing(report, mine.key) if spared else Standing.DEPOSED
    promised = any(h.lease.guarantee is Guarantee.RESERVATION for h in roster.leases_of(me.boot))
    if me.role is Role.IDLE and (mine.role is Role.IDLE if mine is not None else not promised):
        return roster, Standing.SOUND  # its uses promise no reservation
    # Without its entry, it was upgraded under a use, or the store was restored.
    own = sorted(key for key in report.keys if same_node(key, key_of_node(me.node)))
    known = [each.key for each in (me, mine) if each is not None and each.key]
    key = next((key for key in (*known, *([] if known else own)) if key in report.keys), known[0] if known else 0)
    found = Standing.DEPOSED if me.deposed else standing(report, key)
    if found is Standing.VANISHED:
        return lowered(roster, me.boot).without(me.boot), found
    role = Role.WRITER if found is Standing.SOUND else Role.BARRED
    return roster.entering(replace(mine or me, key=key or key_of_node(me.node), role=role)), found


def lowered(roster: Roster, me: Boot) -> Roster:
    """The roster in which no lease of this boot promises a reservation."""
    leases = (
        replace(h, lease=replace(h.lease, guarantee=Guarantee.NONE))
        if boot_of(h.lease.holder) == me and h.lease.guarantee is Guarantee.RESERVATION
        else h
        for h in roster.leases
    )
    return Roster(roster.members, tuple(leases))
