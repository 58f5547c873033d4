# SPDX-License-Identifier: GPL-2.0-or-later
"""The registrations and the reservation of one LUN, as LIO and nvmet keep them.

A port is a SCSI path or an NVMe host. Node ``n`` has the port ``2 * n``, and in a multipath map also the next.
"""

from __future__ import annotations

from functools import cache
from typing import NamedTuple

from enforcer.model.reservation import Kind, Report


class Command(NamedTuple):
    """``what``: register, unregister, reserve, preempt, abort (preempt and abort) or reset."""

    what: str
    port: int
    key: int = 0
    victim: int = 0
    kind: int = 0


class Array(NamedTuple):
    keys: tuple[int, ...] = (0,) * 6  # by port; 0: not registered
    type: int = 0
    holder: int | None = None  # a port; None under WEAR

    def admits(self, port: int) -> bool:
        """True if a write by this port gets inside."""
        return not self.type or (port == self.holder if self.type == Kind.WE else bool(self.keys[port]))

    def keyed(self, key: int, *ports: int) -> Array:
        """The array in which these ports have this key. A reservation ends with its last holder's key."""
        keys = tuple(key if port in ports else old for port, old in enumerate(self.keys))
        stands = any(keys) if self.holder is None else keys[self.holder]
        return self._replace(keys=keys) if stands else Array(keys)


class Outcome(NamedTuple):
    """``good`` is False for a reservation conflict. The answer comes when the writes by the ``drained`` ports end."""

    array: Array
    good: bool = True
    drained: tuple[int, ...] = ()


@cache
def report(array: Array) -> Report:
    holder = 0 if array.holder is None else array.keys[array.holder]
    return Report(array.type, holder, frozenset(filter(None, array.keys)))


@cache
def carry_out(array: Array, command: Command, *, nvme: bool) -> Outcome:
    what, port, key, victim, kind = command
    if what == "register":
        return Outcome(array.keyed(key, port))
    if what == "reset":
        return Outcome(array, drained=tuple(range(len(array.keys))))
    if array.keys[port] != key:
        return Outcome(array, good=False)
    if what == "unregister":
        return Outcome(array.keyed(0, port))
    taken = Array(array.keys, kind, None if kind == Kind.WEAR else port)
    if what == "reserve":
        return Outcome(array if array.type else taken, not array.type)
    if nvme and array.holder == port:
        return Outcome(taken)  # nvmet_pr_preempt() tells the holder of success, whichever key it names
    named = [each for each, theirs in enumerate(array.keys) if theirs == victim]
    gone = tuple(each for each in named if each != port)
    after = (taken if array.holder in named else array).keyed(0, *gone)
    return Outcome(after, bool(named), gone if what == "abort" else ())
