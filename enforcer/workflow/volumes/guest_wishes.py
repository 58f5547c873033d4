# SPDX-License-Identifier: GPL-2.0-or-later
"""The wish of a QEMU for a hand-over: how its node writes it, and how the guest's present node reads it.

The wish names the process, and so does the offer. Otherwise a restore could take what a failed migration has left.

Version 0.2.0 grants every wish that has the fact ``guest``. So only a QEMU that listens on a socket gets that fact.
That version also writes the fact for a restore, so its own wishes prove nothing.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from enforcer.model.lease import Handover, Lease
from enforcer.model.resource import ResourceId
from enforcer.storage.guests import QEMU, Process
from enforcer.storage.incoming import Channel
from enforcer.workflow.volumes.wishes import FOR, GUEST, Wishes

HEIR = "heir"  # a fact: the guest, a slash, and the number of its new process
_HEIR = re.compile(r"(.+)/[0-9]+")


@dataclass(frozen=True, slots=True)
class GuestWish:
    """One of another node."""

    resource: ResourceId
    guest: str
    handover: Handover  # that would fulfil it
    listens: bool  # its QEMU waits on a socket

    @classmethod
    def read(cls, wish: Lease) -> GuestWish | None:
        """None for a wish of another kind."""
        facts = wish.facts
        heir = _HEIR.fullmatch(facts.get(HEIR, ""))
        guest = heir[1] if heir else facts.get(GUEST, "")
        if not guest.startswith(QEMU):
            return None
        handover = Handover(wish.holder.node, wish.holder.boot_id, heir[0] if heir else guest)
        return cls(ResourceId.parse(facts.get(FOR, "")), guest, handover, bool(heir) and facts.get(GUEST) == guest)

    @property
    def for_process(self) -> bool:
        """True if only the process that has wished can take the hand-over."""
        return self.handover.guest != self.guest


async def wish(wishes: Wishes, request: int, resource: ResourceId, caller: Process, pid: int) -> None:
    """Write the wish of a caller, if it may be the target of a migration."""
    if caller.guest and (caller.incoming or caller.unproven is Channel.DEFERRED):
        await wishes.make(request, str(resource), caller.guest if caller.incoming else "", {HEIR: _heir(caller, pid)})


def is_for(offer: Handover, caller: Process, pid: int) -> bool:
    """True if the offer answers a wish of this process, or is for any process of its name."""
    return offer.guest in (_heir(caller, pid), caller.heir_as)


def _heir(caller: Process, pid: int) -> str:
    return f"{caller.heir_as}/{pid}"
