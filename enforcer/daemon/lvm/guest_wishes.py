# SPDX-License-Identifier: GPL-2.0-or-later
"""The wish of a QEMU for a hand-over: how its node writes it, and how the guest's present node reads it.

The wish names the process, and so does the offer. Otherwise a restore could take what a failed migration has left.

An older version grants every wish that has the fact ``guest``. So only a QEMU that listens on a socket gets that fact.
That version also writes the fact for a restore, so its own wishes prove nothing. And its offer names no process, so it
looks like one by hand.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from enforcer.daemon.leases.wishes import FOR, GUEST, Wishes
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Handover, Lease
from enforcer.storage.guests.qemu import QEMU, GuestProcess
from enforcer.util.clock import boot_ns

HEIR = "heir"  # a fact: the guest, a slash, and the number of its new process
_HELPERS = "helpers"  # a fact: its node leases the volumes of the guest's helpers before the guest arrives
PLAIN_NS = 45_000_000_000  # longer than an older version keeps the offer for a wish
_HEIR = re.compile(r"(.+)/[0-9]+")


@dataclass(frozen=True, slots=True)
class GuestWish:
    """The wish of a QEMU on another node."""

    resource: ResourceId
    guest: str
    handover: Handover  # that would fulfil it
    listens: bool  # its QEMU waits on a socket
    handles_helpers: bool = False  # its QEMU does not start unless the guest's helpers get their volumes too

    @classmethod
    def parse(cls, wish: Lease) -> GuestWish | None:
        """Parse a wish, or return None for a wish of another kind."""
        facts = wish.facts
        heir = _HEIR.fullmatch(facts.get(HEIR, ""))
        guest = heir[1] if heir else facts.get(GUEST, "")
        if not guest.startswith(QEMU):
            return None
        handover = Handover(wish.holder.node, wish.holder.boot_id, heir[0] if heir else guest)
        listens = bool(heir) and facts.get(GUEST) == guest
        return cls(ResourceId.parse(facts.get(FOR, "")), guest, handover, listens, _HELPERS in facts)


class OwnGuestWishes:
    """The wishes of the QEMUs on this node, and which offers are for them."""

    def __init__(self, wishes: Wishes) -> None:
        self._wishes = wishes
        self._until_ns: dict[str, int] = {}  # by guest: so long an offer without a process may answer a wish

    async def publish(self, request: int, resource: ResourceId, caller: GuestProcess, pid: int) -> None:
        """Write the wish of a caller, if it may be the target of a migration."""
        if not caller.guest or not caller.may_be_target:
            return
        if caller.incoming:
            self._until_ns = {guest: ns for guest, ns in self._until_ns.items() if ns > boot_ns()}
            self._until_ns[caller.guest] = boot_ns() + PLAIN_NS
        guest = caller.guest if caller.incoming else ""
        helpers = {_HELPERS: "yes"} if caller.may_have_helpers else {}
        await self._wishes.publish(request, str(resource), guest, {HEIR: _heir(caller, pid), **helpers})

    def is_for(self, offer: Handover, caller: GuestProcess, pid: int) -> bool:
        """True if the offer names this process. Or only its name, if it listens or the offer must be one by hand."""
        if offer.guest == caller.heir_name:
            return caller.incoming or boot_ns() > self._until_ns.get(caller.guest, 0)
        return offer.guest == _heir(caller, pid)


def _heir(caller: GuestProcess, pid: int) -> str:
    return f"{caller.heir_name}/{pid}"
