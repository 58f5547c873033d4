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
RESERVE_S = 8 * 60  # at least: for installing, for cases that have begun or always run, and for files that run again


def until() -> float:
    """When the time of this process is over, in seconds since the epoch; infinite if it has no limit."""
    return float(os.environ.get(UNTIL, math.inf))


def over() -> bool:
    """True if no optional case of this process may begin any more."""
    return time.time() > until()


def in_turn(files: Sequence[Path]) -> list[Path]:
    """If the time has a limit, that limit picks the file that comes first. So no file is left out for ever."""
    first = int(until()) % len(files) if files and math.isfinite(until()) else 0
    return [*files[first:], *files[:first]]


@dataclass(frozen=True, slots=True)
class Budget:
    """The time of suites that run side by side. Both times are in seconds since the epoch."""

    begins: float
    ends: float
    scale: float = 1.0  # of each share

    @classmethod
    def after(cls, began: float, now: float) -> Budget:
        """What is left of a run that ``began`` then, when the suites that run alone have ended.

        Their time tells how slow or busy the machine is. The reserve needs about as much.
        """
        return cls(now, began + ALL_S - max(RESERVE_S, now - began))

    @property
    def left_s(self) -> float:
        """Seconds from the beginning to the end; 0 if the time was over before."""
        return max(0.0, self.ends - self.begins)

    def until(self, share: float | None, now: float) -> float:
        """When the time is over for a suite that begins ``now``. With ``share=None`` it may go on to the end."""
        return self.ends if share is None else min(self.ends, now + share * self.scale * self.left_s)
