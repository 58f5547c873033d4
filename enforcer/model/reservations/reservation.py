# SPDX-License-Identifier: GPL-2.0-or-later
"""A persistent reservation as the storage reports it, in the numbers of SPC-4 for SCSI and NVMe alike."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum

KEY_MARK = 0x4D45 << 48  # by which a key is known as one of ours


class ReservationType(IntEnum):
    """The reservation types that we make. Each admits more writers than the one before."""

    WE = 1  # Write Exclusive: one SCSI path, or all paths of one NVMe host
    WERO = 5  # the same, registrants only: every registered path writes; it ends with the holder's registration
    WEAR = 7  # the same, all registrants: it lasts until the last key goes


_TYPE_NAMES = {0: "", 3: "EA", 6: "EARO", 8: "EAAR"} | {kind.value: kind.name for kind in ReservationType}


@dataclass(frozen=True, slots=True)
class ReservationReport:
    """The registered keys, and the reservation.

    ``type`` is 0 without one; ``holder`` is 0 if all keys hold it.
    """

    type: int = 0
    holder: int = 0
    keys: frozenset[int] = frozenset()
    listed: tuple[int, ...] = field(default=(), compare=False)  # on SCSI, a key once for each of its registrations

    @property
    def type_name(self) -> str:
        """The short name of the type; "" without a reservation."""
        return _TYPE_NAMES.get(self.type, f"{self.type:x}h")

    def held_by(self, key: int) -> bool:
        """Return True if the reservation lasts as long as this key is registered."""
        return bool(self.type) and key in self.keys and (self.type == ReservationType.WEAR or self.holder == key)

    def refuses(self, key: int) -> bool:
        """Return True if the storage refuses the writes of whoever had this key."""
        return bool(self.type) and (key not in self.keys or (self.type < ReservationType.WERO and self.holder != key))


@dataclass(frozen=True, slots=True)
class ReservationCapabilities:
    """The capabilities that the storage reports."""

    kinds: frozenset[ReservationType]
    can_persist: bool  # over a loss of power
    persists: bool  # that is switched on now
