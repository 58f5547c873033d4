# SPDX-License-Identifier: GPL-2.0-or-later
"""The refusals that come from reservations: this node was evicted, or the holder was not."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from shlex import quote

from enforcer.daemon.reservations.joining import DEPOSED
from enforcer.daemon.reservations.membership import Membership
from enforcer.model.lease import Denied, LeaseStatus
from enforcer.model.reservations.roster import RosterMember
from enforcer.util.errors import EnforcerError

KEYS_HINT = "enforcer who DEVICE shows its keys"
_LOCK_WAIT_S = 1.0  # for a check of the watch that is under way


def not_evicted(denied: Denied, problem: str) -> Denied:
    """Add to a refusal why its holder keeps the lease."""
    return replace(denied, reason=f"{denied.reason}; it was not evicted: {problem}")


def keys_hint(lun: str) -> str:
    """Return the hint on how to see the keys of a LUN."""
    return KEYS_HINT.replace("DEVICE", quote(lun))


async def deny_if_evicted(member: Membership, in_use: bool) -> Denied | None:
    """Refuse a LUN that is in use here since before an eviction. A new lease would hinder the next holder."""
    lun, entry = member.lun, member.entry
    if member.in_use() and (in_use or not member.entry_is_known):
        try:
            entry = await _read_entry(member)
        except EnforcerError as error:
            return Denied.from_error(error)
        if in_use and not member.in_use():
            return Denied(LeaseStatus.UNKNOWN, f"{lun}: its use has ended meanwhile", remedy="try again")
    if entry is not None and entry.is_deposed and member.in_use():
        return Denied(LeaseStatus.UNKNOWN, f"{lun}: {DEPOSED}", remedy=f"umount it here; enforcer uses {quote(lun)}")
    return None


async def _read_entry(member: Membership) -> RosterMember | None:
    """Read the roster. A slow path can hold the member's lock for long, and without it no entry is replaced."""
    try:
        async with asyncio.timeout(_LOCK_WAIT_S):
            await member.lock.acquire()
    except TimeoutError:
        entry = (await member.read_roster()).member(member.me)
        if member.entry is None and not member.entry_is_known:  # a new daemon would take its own reservation for none
            member.entry = entry
        return entry
    try:
        await member.change_roster(lambda roster: (roster, None))
    finally:
        member.lock.release()
    return member.entry
