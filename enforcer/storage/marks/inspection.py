# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads a disk for ``enforcer who``: every mark, harmless ones too, and the whole reservation.

Vetoes ask whether a mark speaks against a use of ours; people ask what stands there. The readers are the same.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from enforcer.storage.marks import reservation
from enforcer.storage.marks.local_names import LocalNames
from enforcer.storage.marks.marks import DamagedMark, Mark
from enforcer.storage.marks.medium import Medium, initiators_of
from enforcer.storage.marks.reader import read_all_marks
from enforcer.storage.marks.reservation import PersistentReserveIn, Registrant


@dataclass(frozen=True, slots=True)
class ReservationDetails:
    """The reservation in force.

    ``ours`` is True if an initiator of this node may write under it, and None if that is unknown.
    """

    key: int  # 0 for the types that all registrants hold
    kind: str
    registrants: tuple[Registrant, ...]
    ours: bool | None


@dataclass(frozen=True, slots=True)
class DiskMarks:
    """The marks and the reservation of one disk."""

    marks: tuple[Mark, ...]
    reserved: ReservationDetails | None


def inspect_disk(medium: Medium, local: Callable[[], LocalNames]) -> DiskMarks:
    """Read all marks and the reservation. Raises OSError if the disk cannot be read."""
    marks = read_all_marks(medium, local)
    try:
        return DiskMarks(marks, read_reservation(medium, local))
    except (OSError, DamagedMark) as error:
        why = getattr(error, "strerror", None) or error
        return DiskMarks((Mark(reservation.LAYER, "", None, f"its reservation cannot be read: {why}"), *marks), None)


def read_reservation(medium: Medium, local: Callable[[], LocalNames]) -> ReservationDetails | None:
    """Read the reservation; None if there is none. Raises DamagedMark, OSError."""
    answer = medium.reserve_in(PersistentReserveIn.READ_RESERVATION)
    found = reservation.parse_reservation(answer) if answer is not None else None
    if found is None:
        return None
    registered = reservation.read_registrants(medium.reserve_in)
    ours = reservation.is_entitled(found, registered, initiators_of(medium, local().initiators))
    return ReservationDetails(found.key, reservation.type_name(found), registered, ours)
