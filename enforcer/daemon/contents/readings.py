# SPDX-License-Identifier: GPL-2.0-or-later
"""Decides from the readings of two nodes whether they have one disk, or copies."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto

_PATIENCE = 11  # readings; more than any verdict needs


class Outcome(Enum):
    OPEN = auto()
    SAME = auto()  # for now: copies look so too until one of them is written
    COPIES = auto()


@dataclass(slots=True)
class Readings:
    """The digests of this node and of another one in turn. Each reading began after the one before it had ended."""

    digests: list[str] = field(default_factory=list)
    outcome: Outcome = Outcome.OPEN
    theirs: str = ""  # the other node's digest at the outcome
    is_written_elsewhere: bool = False  # the disk has changed meanwhile, and this node has not used it

    def add(self, before: str, theirs: str, after: str, *, only_peer: bool) -> None:
        """Take an answer, and this node's readings around it. ``only_peer``: no third node may be the writer."""
        self.digests = seen = [*(self.digests or [before]), theirs, after][-_PATIENCE:]
        self.theirs = theirs
        if theirs in (seen[-3], after):
            self.outcome = Outcome.SAME
        elif _is_steady(seen) or _is_steady(seen[:-1]):
            self.outcome = Outcome.COPIES
        elif len(seen) >= 7 and self.is_written_elsewhere and only_peer and theirs != seen[-4]:
            self.outcome = Outcome.SAME  # it changes too fast for two equal readings

    @property
    def is_stuck(self) -> bool:
        """Tell whether both disks keep changing."""
        return self.outcome is Outcome.OPEN and len(self.digests) >= _PATIENCE


def _is_steady(digests: list[str]) -> bool:
    """Tell whether one node has read the same three times, and the other one something else in between.

    The other node need not read the same twice, or a busy disk would keep its copies out of use.
    """
    last = digests[-5:]
    return len(last) == 5 and last[0] == last[2] == last[4] and last[0] not in last[1::2]
