# SPDX-License-Identifier: GPL-2.0-or-later
"""Withdraw the reservation of a guest whose hypervisor has hidden paths (see ``HiddenPaths``)."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from enforcer.daemon.reservations import joining, leaving
from enforcer.daemon.reservations.membership import Membership
from enforcer.model.disks.resource import Mode
from enforcer.model.reservations.reservation import ReservationReport, ReservationType
from enforcer.model.reservations.roster import Boot, Roster, RosterRole
from enforcer.util.errors import EnforcerError


async def withdraw(member: Membership, report: ReservationReport) -> bool:
    """Promise nothing any more, and then remove this node's keys. False if that has failed. Raises EnforcerError.

    The keys stay while they hold an evicted node back. So do those on a shared LUN: another node may join it at any
    moment, and the reservation would then refuse this one. The caller holds the member's lock.
    """
    _, stays = await member.change_roster(partial(_without_promises, member.me, report))
    if not stays:
        await member.leave()
    return stays or not member.may_have_left_keys


def _without_promises(me: Boot, report: ReservationReport, roster: Roster) -> tuple[Roster, bool]:
    """Return the roster without this boot's promises, and whether it stays a writer."""
    mine, leases = roster.member(me), [held.lease for held in roster.leases_of(me)]
    if not leases or (mine is not None and mine.is_deposed):
        raise EnforcerError("the lease was taken over meanwhile")
    alone = any(lease.mode is Mode.EX and not lease.resource.path for lease in leases)
    needed = (report.type == ReservationType.WEAR and not alone) or bool(joining.reason_to_reserve(roster, me))
    roster = leaving.without_promises(roster, me)
    if mine is None or mine.role is not RosterRole.WRITER or not needed:
        return roster, False
    return roster.with_member(replace(mine, initiators=tuple(sorted({*mine.initiators, joining.BY_HYPERVISOR})))), True
