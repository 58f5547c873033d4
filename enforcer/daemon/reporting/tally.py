# SPDX-License-Identifier: GPL-2.0-or-later
"""Counts verdicts and how long they took, since the daemon started: for ``enforcer metrics``."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from itertools import accumulate

from enforcer.model.intent import Effect, Verdict

BOUNDS_S = (0.001, 0.005, 0.025, 0.1, 0.5, 2.0, 10.0, 30.0)


class VerdictTally:
    """One histogram for each stage."""

    def __init__(self) -> None:
        self._effects = Counter(dict.fromkeys(map(str, Effect), 0))
        self._buckets: dict[str, list[int]] = {}
        self._sums_ns = Counter[str]()

    def count(self, verdict: Verdict) -> None:
        """Count a verdict that goes into the audit log."""
        self._effects[str(verdict.effect)] += 1
        stages = verdict.stages_ns
        for stage, ns in ({"total": sum(stages.values())} | stages).items() if stages else ():
            self._buckets.setdefault(stage, [0] * (len(BOUNDS_S) + 1))[bisect_left(BOUNDS_S, ns / 1e9)] += 1
            self._sums_ns[stage] += ns

    def status(self) -> dict[str, object]:
        """Return the counts for ``status``. ``within`` maps seconds to the number that took no longer."""
        bounds = (*map(str, BOUNDS_S), "+Inf")
        latency = {
            stage: {"within": dict(zip(bounds, accumulate(counts), strict=True)), "sum_ns": self._sums_ns[stage]}
            for stage, counts in self._buckets.items()
        }
        return {"verdicts": dict(self._effects), "latency": latency}
