# SPDX-License-Identifier: GPL-2.0-or-later
"""The same work at several sizes, measured in one run.

A time alone says nothing on a shared machine. What ten times as much work costs does: twelve times the CPU is growth in
proportion, a hundred times is growth with the square.
"""

from __future__ import annotations

import gc
import math
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

Prepare = Callable[[int], Callable[[], object]]  # for a size: everything that does not count, and then the work

LEAST_S = 0.2  # of CPU time for each point, in several rounds if one is shorter


@dataclass(frozen=True, slots=True)
class Curve:
    """What one piece of work costs at several sizes."""

    what: str
    unit: str  # what the sizes count, such as "rules"
    points: tuple[tuple[int, float], ...]  # (size, seconds of CPU time), ascending

    @property
    def tenfold(self) -> float:
        """What ten times the size costs, as a factor of CPU time: the worst step of the curve.

        A step goes from a size to the first one that is at least ten times as large. A shorter step would have to be
        scaled up, and its noise with it.
        """
        steps = (
            (after / before) ** (1 / math.log10(large / small))
            for small, before in self.points
            for large, after in [point for point in self.points if point[0] >= 10 * small][:1]
        )
        return max(steps, default=1.0)


def measured(what: str, unit: str, sizes: Iterable[int], prepare: Prepare) -> Curve:
    """Do the work at each size and measure the CPU time of this process. One round before it does not count."""
    return Curve(what, unit, tuple((size, _cpu_s(prepare(size))) for size in sizes))


def _cpu_s(work: Callable[[], object]) -> float:
    began = time.process_time()
    work()
    if (first := time.process_time() - began) > LEAST_S * 10:
        return first  # long enough that warm caches make no difference
    gc.collect()
    rounds, began = 0, time.process_time()
    while (passed := time.process_time() - began) < LEAST_S or not rounds:
        work()
        rounds += 1
    return passed / rounds
