# SPDX-License-Identifier: GPL-2.0-or-later
"""One step of a plan."""

from __future__ import annotations

from typing import NamedTuple


class Step(NamedTuple):
    """``event`` befalls ``holder``, whose disk ``rival`` wants, when ``fault`` has lasted ``after_s``."""

    number: int
    event: str
    fault: str
    holder: str
    rival: str
    lasts_s: int  # of the fault
    after_s: int
    seed: int  # for the smaller choices

    def __str__(self) -> str:
        when = f"{self.after_s} s into {self.lasts_s} s of {self.fault}"
        return f"step {self.number}: {self.event} of {self.holder}, {when}; {self.rival} wants its disk"
