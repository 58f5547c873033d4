# SPDX-License-Identifier: GPL-2.0-or-later
"""``python -m tools.test.pairs [--ci] [SERIES]...``: boot and save the pairs that the suites begin with.

They boot one after the other. A pair that boots keeps two cores busy, and on slow cores a pair beside it would not
reach its lease store in time.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import partial

from tools.chaos import session
from tools.lab import kernels, pace
from tools.lab.cluster import Cluster
from tools.lab.machines.saved import StateError
from tools.lab.machines.vm import CommandFailed, LostVM
from tools.lab.san.cluster import San
from tools.lab.san.reserved import ReservedSan


def _say(line: str) -> None:
    print(f"  {line}", flush=True)


def save(pairs: Mapping[str, Callable[[], AbstractContextManager[object]]]) -> None:
    """Start and stop each pair. One that does not come up is named; its suite tries again, and judges that."""
    for name, pair in pairs.items():
        try:
            with pair():
                _say(f"{name}: saved")
        except (kernels.KernelError, CommandFailed, LostVM, StateError, pace.TooLate) as error:
            _say(f"{name}: not saved, so its suite will boot it: {error}")


def main() -> None:
    """Save the pair of the chaos run, one for each kernel series that is named, and both kinds of SAN."""
    parser = argparse.ArgumentParser(prog="python -m tools.test.pairs")
    parser.add_argument("--ci", action="store_true", help="leave out the SAN without reservations, as CI does")
    parser.add_argument("series", nargs="*", default=kernels.SERIES)
    given = parser.parse_args()
    plain = {f"Linux {series}": partial(Cluster, series, say=_say) for series in given.series}
    sans: dict[str, Callable[[], San]] = {"SAN": partial(San, say=_say), "reserved SAN": partial(ReservedSan, say=_say)}
    if given.ci:
        del sans["SAN"]
    save({"chaos": partial(session.pair, kernels.SERIES[0], _say), **plain, **sans})


if __name__ == "__main__":
    main()
