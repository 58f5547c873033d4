# SPDX-License-Identifier: GPL-2.0-or-later
"""What each line says of the log before it: "none of the records in the N bytes before me is later than T".

Who wants the last ten minutes of a long log has to know where to begin. The time of a record does not say that: a
clock may have been set back, and then later records stand before earlier ones. The promise does, at any place.

The number of bytes shows whether a promise is about the log that lies here. It counts what this log wrote, rotated
files included. So it does not fit the place of the line if somebody else has written into the file, cut it, joined it
with another one or converted it. It begins anew at 0 where the writer does not know what stands before.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

KEY: Final = "before"
_STAMP: Final = re.compile(r"[0-9]{4}-[01][0-9]-[0-3][0-9]T[0-2][0-9]:[0-5][0-9]:[0-5][0-9]\.[0-9]{3}Z")


@dataclass(frozen=True, slots=True)
class Before:
    """None of the records in the ``size`` bytes before is later than ``latest``; that is empty if there is none."""

    size: int = 0
    latest: str = ""  # as record.stamp writes it: what is later sorts later

    @classmethod
    def of(cls, record: Mapping[str, object]) -> Before | None:
        """What a line says; None if it says nothing, as those of older versions."""
        told = record.get(KEY)
        if not isinstance(told, dict):
            return None
        size, latest = told.get("bytes"), told.get("latest")
        if type(size) is not int or size < 0 or not isinstance(latest, str):
            return None
        return cls(size, latest) if not latest or _STAMP.fullmatch(latest) else None

    def told(self) -> dict[str, object]:
        """As it stands in a line."""
        return {"bytes": self.size, "latest": self.latest}

    def and_bytes(self, count: int) -> Before:
        """With ``count`` bytes more in which no record is, or fewer if a file was emptied."""
        return Before(self.size + count, self.latest) if self.size + count >= 0 else Before()

    def and_record(self, time: object, size: int) -> Before:
        """With one record more, in a line of ``size`` bytes. A time that cannot be compared ends what is known."""
        if not isinstance(time, str) or not _STAMP.fullmatch(time):
            return Before()
        return Before(self.size + size, max(self.latest, time))


UNKNOWN: Final = Before()
