# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk as ``enforcer who`` shows it: every mark, also those that object to nothing, and the whole reservation.

Vetoes ask whether a mark speaks against a use of ours; people ask what stands there. The readers are the same.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from enforcer.storage.marks import reservation
from enforcer.storage.marks.local import Local
from enforcer.storage.marks.look import look
from enforcer.storage.marks.marks import Damaged, Mark
from enforcer.storage.marks.medium import Medium, initiators_of
from enforcer.storage.marks.reservation import PersistentReserveIn, Registrant


@dataclass(frozen=True, slots=True)
class Reserved:
    """The reservation in force. ``ours``: an initiator of this node may write under it; None if unknown."""

    key: int  # 0 for the types that all registrants hold
    kind: str
    registrants: tuple[Registrant, ...]
    ours: bool | None


@dataclass(frozen=True, slots=True)
class Shown:
    """What stands on one disk."""

    marks: tuple[Mark, ...]
    reserved: Reserved | None


def read(medium: Medium, local: Callable[[], Local]) -> Shown:
    """All of it. Raises OSError if the disk cannot be read."""
    marks = look(medium, local)
    try:
        return Shown(marks, reserved(medium, local))
    except (OSError, Damaged) as error:
        why = getattr(error, "strerror", None) or error
        return Shown((Mark(reservation.LAYER, "", None, f"its reservation cannot be read: {why}"), *marks), None)


def reserved(medium: Medium, local: Callable[[], Local]) -> Reserved | None:
    """The reservation, None if there is none. Raises Damaged, OSError."""
    answer = medium.reserve_in(PersistentReserveIn.READ_RESERVATION)
    found = reservation.reservation(answer) if answer is not None else None
    if found is None:
        return None
    registered = reservation.listed_registrants(medium.reserve_in)
    ours = reservation.entitled(found, registered, initiators_of(medium, local().initiators))
    return Reserved(found.key, reservation.kind(found), registered, ours)
