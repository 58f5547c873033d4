# SPDX-License-Identifier: GPL-2.0-or-later
"""Decides from the readings of two nodes whether they have one disk, or copies."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto

_MAX_READINGS = 11  # readings; more than any verdict needs


class ComparisonOutcome(Enum):
    UNDECIDED = auto()
    SAME = auto()  # for now: copies are identical too until one of them is written
    COPIES = auto()


@dataclass(slots=True)
class Readings:
    """Alternating digests of this node and another one.

    Each reading started after the previous one had ended.
    """

    digests: list[str] = field(default_factory=list)
    outcome: ComparisonOutcome = ComparisonOutcome.UNDECIDED
    peer_digest: str = ""  # the other node's digest at the outcome
    is_written_elsewhere: bool = False  # the disk has changed meanwhile, and this node has not used it

    def add(self, before: str, theirs: str, after: str, *, only_peer: bool) -> None:
        """Add an answer, and this node's readings around it.

        ``only_peer`` means that a write to this disk can only have come through theirs.
        """
        self.digests = seen = [*(self.digests or [before]), theirs, after][-_MAX_READINGS:]
        self.peer_digest = theirs
        if theirs in (seen[-3], after):
            self.outcome = ComparisonOutcome.SAME
        elif _is_steady(seen) or _is_steady(seen[:-1]):
            self.outcome = ComparisonOutcome.COPIES
        elif len(seen) >= 7 and self.is_written_elsewhere and only_peer and theirs != seen[-4] and after != seen[-3]:
            self.outcome = ComparisonOutcome.SAME  # it changes too fast for two equal readings

    @property
    def is_stuck(self) -> bool:
        """True if both disks keep changing."""
        return self.outcome is ComparisonOutcome.UNDECIDED and len(self.digests) >= _MAX_READINGS


def _is_steady(digests: list[str]) -> bool:
    """Return True if one node read the same three times, and the other something else in between.

    The other node need not read the same twice, or a busy disk would keep its copies out of use.
    """
    last = digests[-5:]
    return len(last) == 5 and last[0] == last[2] == last[4] and last[0] not in last[1::2]
