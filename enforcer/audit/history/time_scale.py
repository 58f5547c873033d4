# SPDX-License-Identifier: GPL-2.0-or-later
"""Map times to the steps of a timeline's lanes, so that the lanes span the events."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from heapq import nlargest
from itertools import pairwise

STEPS = 200  # a lane has no finer parts
_FOLD_STEPS = 12
_MIN_STRETCH_STEPS = 24  # with its fold, room for a label at 80 columns
_MAX_FOLDS = 3
_MIN_FOLD_S = 600
_MIN_MARGIN_S = 2

Stretch = tuple[float, float]  # from and to, in seconds since 1970


class TimeScale:
    """An axis of one or more stretches of time. The time between two is a fold, which takes ``_FOLD_STEPS``."""

    def __init__(self, stretches: Sequence[Stretch]) -> None:
        self.stretches = stretches
        self.since_s, self.until_s = stretches[0][0], stretches[-1][1]
        lengths = [max(to_s - from_s, 0.001) for from_s, to_s in stretches]
        spare = STEPS - 0.001 + _FOLD_STEPS - len(stretches) * (_MIN_STRETCH_STEPS + _FOLD_STEPS)
        self._times = [at_s for stretch in stretches for at_s in stretch][:-1]
        self._pieces: list[tuple[float, float]] = []  # from each of those times on: its step, and steps a second
        step = 0.0
        for at, length in enumerate(lengths):
            if at:
                self._pieces.append((step, _FOLD_STEPS / (stretches[at][0] - stretches[at - 1][1])))
                step += _FOLD_STEPS
            steps = _MIN_STRETCH_STEPS + spare * (length / sum(lengths))
            self._pieces.append((step, steps / length))
            step += steps

    @classmethod
    def spanning(cls, moments: Iterable[float], since_s: float, until_s: float) -> TimeScale:
        """Fit an axis to the moments within a period. Without any, it is the whole period."""
        within = sorted({at_s for at_s in moments if since_s <= at_s <= until_s})
        if not within:
            return cls([(since_s, until_s)])
        edges = [within[0], *(at_s for pause in _long_pauses(within) for at_s in pause), within[-1]]
        bursts = [*zip(edges[::2], edges[1::2], strict=True)]
        # A margin shows what was before the first event, and after the last.
        margin_s = max(_MIN_MARGIN_S, sum(to_s - from_s for from_s, to_s in bursts) / 50)
        return cls([(max(since_s, from_s - margin_s), min(until_s, to_s + margin_s)) for from_s, to_s in bursts])

    def step(self, at_s: float) -> int:
        """Return the step of a time. One outside the axis gets that of the nearer end."""
        at_s = self.since_s if at_s < self.since_s else self.until_s if at_s > self.until_s else at_s
        piece = bisect_right(self._times, at_s) - 1
        first, each_s = self._pieces[piece]
        return int(first + (at_s - self._times[piece]) * each_s)

    def folds(self) -> list[range]:
        """Return the middle steps of each fold, which are far enough from any event to be drawn over."""
        starts = (self.step(to_s) + _FOLD_STEPS // 3 for _, to_s in self.stretches[:-1])
        return [range(start, start + _FOLD_STEPS // 3) for start in starts]


def _long_pauses(moments: Sequence[float]) -> list[Stretch]:
    """Choose the pauses to fold, in order of time. Each is longer than all the time that is then left."""
    left_s = moments[-1] - moments[0]
    if all(after - before > left_s / 50 for before, after in pairwise(moments)):
        return []  # an even scale already shows each moment by itself
    longest, count = nlargest(_MAX_FOLDS, pairwise(moments), key=lambda pause: pause[1] - pause[0]), 0
    for number, (from_s, to_s) in enumerate(longest, 1):
        left_s -= to_s - from_s
        if to_s - from_s >= max(left_s, _MIN_FOLD_S):
            count = number
    return sorted(longest[:count])
