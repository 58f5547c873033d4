# SPDX-License-Identifier: GPL-2.0-or-later
"""How the tier ``all`` ends within 45 minutes: each suite gets a share of the time that is left.

A suite has cases that always run, and optional ones. No optional case begins after the suite has used its share.
So a slow machine runs fewer cases, and names those that it left out.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

UNTIL = "MOUNT_ENFORCER_TESTS_UNTIL"  # in the environment, seconds since the epoch: no optional case begins after it
NO_TIME = "no time left on this machine"
ALL_S = 45 * 60
RESERVE_S = 8 * 60  # on quick cores: for installing, for cases that have begun, and for files that run again


def optional_s(slower: float) -> float:
    """Seconds in which optional cases may begin, on cores that need ``slower`` times as long as quick ones."""
    return max(0.0, ALL_S - RESERVE_S * slower)


def until() -> float:
    """When the time of this process is over, in seconds since the epoch; infinite if it has no limit."""
    return float(os.environ.get(UNTIL, math.inf))


def over() -> bool:
    """True if no optional case of this process may begin any more."""
    return time.time() > until()


def in_turn(files: Sequence[Path]) -> list[Path]:
    """If the time has a limit, the files begin with another one in each run. So no file is left out for ever."""
    first = int(until()) % len(files) if files and math.isfinite(until()) else 0
    return [*files[first:], *files[:first]]


@dataclass(frozen=True, slots=True)
class Budget:
    """The time of suites that run side by side. Both times are in seconds since the epoch."""

    begins: float
    ends: float

    def until(self, share: float, now: float) -> float:
        """When the time is over for a suite that begins ``now``. With a ``share`` of 1 it may go on to the end."""
        return min(self.ends, now + share * max(0.0, self.ends - self.begins))
