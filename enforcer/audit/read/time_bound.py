# SPDX-License-Identifier: GPL-2.0-or-later
"""The time bound in each line: "none of the records in the N bytes before me is later than T".

A reader of the last ten minutes of a long log has to know where to start. A record's time does not show that: if a
clock was set back, later records precede earlier ones. The bound does, at any offset.

The number of bytes shows whether a bound applies to this copy of the log. It counts what this log wrote, rotated files
included. So it does not match the line's offset if somebody else has written into the file, truncated it, joined it
with another one or converted it. It restarts at 0 where the writer does not know what precedes.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

KEY: Final = "before"
_STAMP: Final = re.compile(r"[0-9]{4}-[01][0-9]-[0-3][0-9]T[0-2][0-9]:[0-5][0-9]:[0-5][0-9]\.[0-9]{3}Z")


@dataclass(frozen=True, slots=True)
class TimeBound:
    """Upper bound on the times of the preceding records.

    No record in the preceding ``size`` bytes is later than ``latest``, which is empty if there is no record.
    """

    size: int = 0
    latest: str = ""  # as record.stamp writes it: what is later sorts later

    @classmethod
    def from_record(cls, record: Mapping[str, object]) -> TimeBound | None:
        """Return the bound of a record, or None if it has none, as in older versions."""
        value = record.get(KEY)
        if not isinstance(value, dict):
            return None
        size, latest = value.get("bytes"), value.get("latest")
        if type(size) is not int or size < 0 or not isinstance(latest, str):
            return None
        return cls(size, latest) if not latest or _STAMP.fullmatch(latest) else None

    def as_json(self) -> dict[str, object]:
        """Return the bound as it is written in a line."""
        return {"bytes": self.size, "latest": self.latest}

    def plus_bytes(self, count: int) -> TimeBound:
        """Add ``count`` bytes that hold no record. It is negative if a file was emptied."""
        return TimeBound(self.size + count, self.latest) if self.size + count >= 0 else TimeBound()

    def plus_record(self, time: object, size: int) -> TimeBound:
        """Add a record in a line of ``size`` bytes. A time that cannot be compared resets the bound."""
        if not isinstance(time, str) or not _STAMP.fullmatch(time):
            return TimeBound()
        return TimeBound(self.size + size, max(self.latest, time))


UNKNOWN: Final = TimeBound()
