# SPDX-License-Identifier: GPL-2.0-or-later
"""``python -m tools.test [TIER|SUITE]...``: the suites in the order in which a failure is cheapest to see."""

from __future__ import annotations

import argparse
import os
import signal
import sys
import time
from collections.abc import Sequence

from tools import schedule, tiers
from tools.summary import Outcome, summary

EXAMPLES = "HYPOTHESIS_PROFILE"  # in the environment, how many a property is tried on (tests/unit/conftest.py)


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m tools.test",
        description="Run the test suites.",
        epilog="example: python -m tools.test unit vm-6.12 -- -k refused",
    )
    known = f"{', '.join(tiers.SUITES)}; or a tier: {', '.join(tiers.TIERS)}; all if none"
    parser.add_argument("suites", nargs="*", metavar="SUITE", help=known)
    own, more = list(sys.argv[1:] if arguments is None else arguments), list[str]()
    if "--" in own:
        own, more = own[: own.index("--")], own[own.index("--") + 1 :]
    try:
        names = tiers.chosen(parser.parse_args(own).suites)
    except ValueError as error:
        parser.error(str(error))
    for number in (signal.SIGINT, signal.SIGTERM):  # a shell's background jobs begin with SIGINT ignored
        signal.signal(number, signal.default_int_handler)
    if names == list(tiers.TIERS["all"]):
        os.environ.setdefault(EXAMPLES, "all")
    outcomes, began = list[Outcome](), time.monotonic()
    try:
        schedule.run(names, more, outcomes)
    except KeyboardInterrupt:
        ended = {o.suite for o in outcomes}
        print(f"\ninterrupted; not finished: {', '.join(n for n in names if n not in ended)}", file=sys.stderr)
        return 130
    outcomes.sort(key=lambda o: names.index(o.suite))
    print(f"\n{summary(outcomes, time.monotonic() - began)}", flush=True)
    return 1 if any(o.failed for o in outcomes) else 0


if __name__ == "__main__":
    sys.exit(main())
