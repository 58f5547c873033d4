# SPDX-License-Identifier: GPL-2.0-or-later
"""The registrations and the reservation of one LUN, as LIO and nvmet keep them.

A port is a SCSI path or an NVMe host. Node ``n`` has the port ``2 * n``, and in a multipath map also the next.
If the first two nodes are guests of one hypervisor, the array takes their ports for the same.
"""

from __future__ import annotations

from functools import cache
from typing import NamedTuple

from enforcer.model.reservations.reservation import ReservationReport, ReservationType
from enforcer.storage.reservations.keys import is_same_node


class Command(NamedTuple):
    """``what``: register, unregister, reserve, preempt, abort (preempt and abort) or reset."""

    what: str
    port: int
    key: int = 0
    victim: int = 0
    kind: int = 0
    replacing: frozenset[int] = frozenset()  # the keys of other nodes that a registration may replace


class Array(NamedTuple):
    keys: tuple[int, ...] = (0,) * 6  # by port; 0: not registered
    type: int = 0
    holder: int | None = None  # a port; None under WEAR
    guests: bool = False

    def nexus(self, port: int | None) -> tuple[int, ...]:
        """The ports that the array cannot tell from this one."""
        return () if port is None else (port, port ^ 2) if self.guests and port < 4 else (port,)

    def admits(self, port: int) -> bool:
        """True if a write by this port gets inside."""
        return not self.type or (
            port in self.nexus(self.holder) if self.type == ReservationType.WE else bool(self.keys[port])
        )

    def keyed(self, key: int, *ports: int) -> Array:
        """The array in which these ports have this key. A reservation ends with its last holder's key."""
        same = {each for port in ports for each in self.nexus(port)}
        keys = tuple(key if port in same else old for port, old in enumerate(self.keys))
        stands = any(keys) if self.holder is None else keys[self.holder]
        return self._replace(keys=keys) if stands else Array(keys, guests=self.guests)


class Outcome(NamedTuple):
    """``good`` is False for a reservation conflict. The answer comes when the writes by the ``drained`` ports end."""

    array: Array
    good: bool = True
    drained: tuple[int, ...] = ()


@cache
def report(array: Array) -> ReservationReport:
    holder = 0 if array.holder is None else array.keys[array.holder]
    return ReservationReport(array.type, holder, frozenset(filter(None, array.keys)))


@cache
def carry_out(array: Array, command: Command, *, nvme: bool) -> Outcome:
    what, port, key, victim, kind, replacing = command
    if what == "register":
        old = array.keys[port]
        good = not old or old in replacing or is_same_node(old, key)
        return Outcome(array.keyed(key, port) if good else array, good)
    if what == "reset":
        return Outcome(array, drained=tuple(range(len(array.keys))))
    if array.keys[port] != key:
        return Outcome(array, good=False)
    if what == "unregister":
        return Outcome(array.keyed(0, port))
    taken = array._replace(type=kind, holder=None if kind == ReservationType.WEAR else port)
    if what == "reserve":
        return Outcome(array if array.type else taken, not array.type)
    if nvme and port in array.nexus(array.holder):
        return Outcome(taken)  # nvmet_pr_preempt() tells the holder of success, whichever key it names
    named = [each for each, theirs in enumerate(array.keys) if theirs == victim]
    gone = tuple(each for each in named if each not in array.nexus(port))
    after = (taken if array.holder in named else array).keyed(0, *gone)
    return Outcome(after, bool(named), gone if what == "abort" else ())
