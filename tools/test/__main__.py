# SPDX-License-Identifier: GPL-2.0-or-later
"""``python -m tools.test [TIER|SUITE]...``: the suites in the order in which a failure is cheapest to see."""

from __future__ import annotations

import argparse
import os
import signal
import sys
import time
from collections.abc import Sequence

from tools.test import schedule, soak, tiers
from tools.test.summary import Outcome, summary

EXAMPLES = "HYPOTHESIS_PROFILE"  # in the environment, how many a property is tried on (tests/unit/conftest.py)
ALL_MINUTES = 85  # CI ends a job at 90, and would not say what was unfinished


class OutOfTime(BaseException):
    """The tier ``all`` has reached its limit. No suite may catch this, as with Ctrl-C."""


def _out_of_time(*_: object) -> None:
    raise OutOfTime


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m tools.test",
        description="Run the test suites.",
        epilog="example: python -m tools.test unit vm-6.12 -- -k refused",
    )
    known = f"{', '.join(tiers.SUITES)}; or a tier: {', '.join(tiers.TIERS)}; all if none"
    parser.add_argument("suites", nargs="*", metavar="SUITE", help=known)
    parser.add_argument("--list", action="store_true", help="print the names of the chosen suites, and run nothing")
    spent = f"seconds that installing took; they count towards the {ALL_MINUTES} minutes of the tier all"
    parser.add_argument("--spent", type=int, default=0, metavar="SECONDS", help=spent)
    own, more = list(sys.argv[1:] if arguments is None else arguments), list[str]()
    if "--" in own:
        own, more = own[: own.index("--")], own[own.index("--") + 1 :]
    options = parser.parse_args(own)
    try:
        names = tiers.chosen(options.suites)
    except ValueError as error:
        parser.error(str(error))
    if options.list:
        print("\n".join(names))
        return 0
    for number in (signal.SIGINT, signal.SIGTERM):  # a shell's background jobs begin with SIGINT ignored
        signal.signal(number, signal.default_int_handler)
    tier = next((tier for tier, suites in tiers.TIERS.items() if names == list(suites)), "")
    if tier in ("all", "soak"):
        os.environ.setdefault(EXAMPLES, "all")
    recorded = tier == "soak" and soak.can_record(more)
    limit_s = max(1, ALL_MINUTES * 60 - options.spent) if tier == "all" else 0
    return run(names, more, recorded, limit_s)


def run(names: Sequence[str], more: Sequence[str], recorded: bool, limit_s: int) -> int:
    """Run the suites and print the summary. Returns the exit code. A ``limit_s`` of 0 is no limit."""
    outcomes, began = dict[str, Outcome](), time.monotonic()

    def ended(outcome: Outcome) -> None:
        outcomes[outcome.suite] = outcome

    if limit_s:
        signal.signal(signal.SIGALRM, _out_of_time)
        signal.alarm(limit_s)
    try:
        schedule.run(names, more, ended, recorded)
    except KeyboardInterrupt:
        print(f"\ninterrupted; not finished: {', '.join(n for n in names if n not in outcomes)}", file=sys.stderr)
        return 130
    except OutOfTime:
        print(f"\nstopped after {ALL_MINUTES} minutes")
    finally:
        if limit_s:
            signal.alarm(0)
    unfinished = (f"not finished after {ALL_MINUTES} minutes",)
    whole = [outcomes.get(name, Outcome(name, 0, unfinished, (), 0.0)) for name in names]
    print(f"\n{summary(whole, time.monotonic() - began)}", flush=True)
    return 1 if any(o.failed for o in whole) else 0


if __name__ == "__main__":
    sys.exit(main())
