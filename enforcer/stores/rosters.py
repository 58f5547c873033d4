# SPDX-License-Identifier: GPL-2.0-or-later
"""A store's place for the rosters of reserved LUNs (``model/reservations/roster.py``), and their JSON."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Protocol, runtime_checkable

from enforcer.model.lease import Holder, Lease, Liveness
from enforcer.model.reservations.roster import Roster, RosterMember, RosterRole
from enforcer.stores.exclusion import NodeLiveness

CALL_S = 8.0  # a takeover waits for these calls, and nobody is better off if they give up early


class RosterStore(Protocol):
    """The rosters of one cluster. Both methods raise StoreUnavailable."""

    async def read_all(self) -> Mapping[str, tuple[RosterMember, ...]]:
        """Read the members of each LUN that has a roster."""

    async def change(self, lun: str, change: Callable[[Roster], Roster]) -> Roster:
        """Read a roster, write what ``change`` makes of it in one transaction, and return that.

        ``change`` may edit the members, remove leases and lower their guarantee. It is called again if another node was
        quicker. If it changes nothing, this is a linearizable read. A write without an answer may have been done.
        """


@runtime_checkable
class HasRosters(Protocol):
    """A lease store with which LUNs can be reserved."""

    def rosters(self) -> RosterStore: ...


def encode_members(members: Iterable[RosterMember]) -> list[dict[str, object]]:
    """Encode the members as JSON.

    Keys are texts, because many readers of JSON lose bits of large numbers.
    """
    return [
        {
            "node": each.node,
            "boot_id": each.boot_id,
            "key": f"{each.key:#x}",
            "role": each.role.value,
            "initiators": list(each.initiators),
            "aborts": each.aborts,
            **({"host": each.host} if each.host else {}),
        }
        for each in members
    ]


def decode_members(entries: Any) -> tuple[RosterMember, ...]:
    """Undo :func:`encode_members`. Raises ValueError."""
    try:
        return tuple(
            RosterMember(
                str(each["node"]),
                str(each["boot_id"]),
                int(each["key"], 16),
                RosterRole(each["role"]),
                tuple(map(str, each["initiators"])),
                int(each["aborts"]),
                str(each.get("host", "")),
            )
            for each in entries
        )
    except (KeyError, TypeError, OverflowError) as error:
        raise ValueError(f"a member of a roster is damaged: {error!r}") from None


def without_ended_boots(
    members: Iterable[RosterMember], liveness: NodeLiveness, me: Holder
) -> tuple[RosterMember, ...]:
    """Leave out the boots that were fenced, or whose machine has booted again."""

    def is_over(member: RosterMember) -> bool:
        if member.node == me.node and me.follows(member.boot_id):
            return True
        return liveness.liveness(Holder(*member.boot, "")) in (Liveness.FENCED, Liveness.REBOOTED)

    return tuple(each for each in members if not is_over(each))


def changed_leases(before: Roster, after: Roster) -> tuple[list[Lease], list[Lease]]:
    """Return the leases that a change has removed, and those that it has rewritten."""
    old, new = ({(h.lease.resource, h.lease.holder): h.lease for h in each.leases} for each in (before, after))
    return [x for key, x in old.items() if key not in new], [x for key, x in new.items() if x != old[key]]
