# SPDX-License-Identifier: GPL-2.0-or-later
"""The roster of a LUN: which boots have a key at the storage, and whether they may write.

A member enters the roster before it registers its key, and leaves it before it unregisters. It never gets the same key
again. So a key that was read at the storage, and that a later roster lacks, belongs to nobody who may write.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum

from enforcer.model.disks.resource import Mode
from enforcer.model.lease import HeldLease, Holder

Boot = tuple[str, str]  # node name, boot id


def boot_of(holder: Holder) -> Boot:
    return holder.node, holder.boot_id


class RosterRole(StrEnum):
    """A member's state. Only the member itself makes it a writer.

    A bar is permanent once an abort may be on its way.
    """

    IDLE = "idle"  # it may be registered, and has no use of the LUN
    WRITER = "writer"
    BARRED = "barred"  # another node evicts it, and its writes are not known to have ended
    EVICTED = "evicted"  # the storage has ended its writes, and refuses it as long as the reservation stands


@dataclass(frozen=True, slots=True)
class RosterMember:
    """One boot of one node on one LUN."""

    node: str
    boot_id: str
    key: int
    role: RosterRole
    initiators: tuple[str, ...] = ()  # by which the storage knows it: iSCSI names, NVMe host identifiers
    aborts: int = 0  # how many preemptions, with or without an abort, may have been sent since it was barred
    host: str = ""  # of an evicted member, where that is not the node's name: its marks on the disk bear it

    @property
    def boot(self) -> Boot:
        return self.node, self.boot_id

    @property
    def is_deposed(self) -> bool:
        """True if it has lost the LUN, and may still try to write."""
        return self.role in (RosterRole.BARRED, RosterRole.EVICTED)


@dataclass(frozen=True, slots=True)
class Roster:
    """The members of a LUN and all leases on it, at one moment.

    Boots that are proven over are no members.
    """

    members: tuple[RosterMember, ...] = ()
    leases: tuple[HeldLease, ...] = ()

    def member(self, boot: Boot) -> RosterMember | None:
        return next((each for each in self.members if each.boot == boot), None)

    def leases_of(self, boot: Boot) -> tuple[HeldLease, ...]:
        """Return the leases under which a boot may write."""
        return tuple(h for h in self.leases if boot_of(h.lease.holder) == boot and h.lease.mode is not Mode.PR)

    def with_member(self, member: RosterMember) -> Roster:
        """Return the roster with this member in place of its boot's entry."""
        members = (*self.without(member.boot).members, member)
        return Roster(tuple(sorted(members, key=lambda each: each.boot)), self.leases)

    def without(self, *boots: Boot) -> Roster:
        return Roster(tuple(each for each in self.members if each.boot not in boots), self.leases)

    def without_leases(self, leases: Iterable[HeldLease]) -> Roster:
        """Return the roster without these leases."""
        gone = {(h.lease.resource, h.lease.holder) for h in leases}
        return Roster(self.members, tuple(h for h in self.leases if (h.lease.resource, h.lease.holder) not in gone))
