# SPDX-License-Identifier: GPL-2.0-or-later
"""``python -m tools.pairs``: boot and save the pairs of nodes that the suites use, one after the other.

A pair that boots keeps two cores busy. On slow cores, a pair beside it would not reach its lease store in time.
"""

from __future__ import annotations

from tools.chaos import session
from tools.lab import kernels
from tools.lab.cluster import Cluster


def _say(line: str) -> None:
    print(f"  {line}", flush=True)


def main() -> None:
    """The pair that is needed last is saved last, for the oldest saved state is the first to be removed."""
    newer, first = kernels.SERIES[1:], kernels.SERIES[0]
    with session.pair(first, _say):
        pass
    for series in (*newer, first):
        with Cluster(series, say=_say):
            pass


if __name__ == "__main__":
    main()
