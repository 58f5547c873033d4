# SPDX-License-Identifier: GPL-2.0-or-later
"""``python -m tools.chaos [--san [--reserve] | --proofs | --pair] [--seed N] [--steps N]``: a run and its verdict.

Exit code 0 if every write was the holder's, every cell was reached and no daemon ended unasked, 1 if not, 2 if a
virtual machine was lost or the host's clock was set meanwhile: then nothing is proven either way.
"""

from __future__ import annotations

import argparse
import random
import signal
import sys
import time
from collections.abc import Sequence

from tools.chaos import pair, proofs, report, session
from tools.chaos.plan import FAULTS, cells, plan
from tools.chaos.reserve import plan as reserve_plan
from tools.chaos.reserve import session as reserve_session
from tools.chaos.san import plan as san_plan
from tools.chaos.san import session as san_session
from tools.lab.machines.vm import LostVM
from tools.lab.san.record import RecordError

STEPS = len(cells(FAULTS))
_MOST_BUSY = 256  # they go before everything else on the host, so a slip of the finger would lock its user out


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tools.chaos", description="Faults at random, and who wrote when.")
    parser.add_argument("--seed", type=int, help="which plan (default: one at random)")
    parser.add_argument("--steps", type=int, help=f"how many faults (default: {STEPS}; with --san {san_plan.STEPS})")
    kind = parser.add_mutually_exclusive_group()
    kind.add_argument("--san", action="store_true", help="on the SAN, with faults of its paths")
    kind.add_argument("--proofs", action="store_true", help=f"restores of etcd, and clones ({proofs.STEPS} steps)")
    kind.add_argument("--pair", action="store_true", help=f"sanlock on the SAN, with stalls ({pair.STEPS} steps)")
    parser.add_argument("--reserve", action="store_true", help="with --san: reservations, and takeovers by them")
    faults = list(reserve_plan.FAULTS)
    only = f"with --reserve: no other faults than these, of {', '.join(faults)}"
    parser.add_argument("--only", nargs="+", default=(), choices=faults, metavar="FAULT", help=only)
    busy = "busy processes on this host during the steps, each with the priority of a machine (default: 0)"
    parser.add_argument("--busy", type=int, default=0, metavar="N", help=busy)
    parser.add_argument("--kernel", default="6.12", help="series of the guests' kernel (default: 6.12)")
    parser.add_argument("--list", action="store_true", help="print the plan and do nothing")
    options = parser.parse_args(arguments)
    if (options.reserve and not options.san) or (options.only and not options.reserve):
        parser.error("--reserve needs --san, and --only needs --reserve")
    if not 0 <= options.busy <= _MOST_BUSY:
        parser.error(f"--busy takes a number from 0 to {_MOST_BUSY}")
    seed = random.randrange(1 << 20) if options.seed is None else options.seed
    other = san_plan if options.san else proofs if options.proofs else pair if options.pair else None
    if options.steps is None:
        options.steps = other.STEPS if other else STEPS
    if options.list:
        planner = other.plan if other else plan
        steps = (
            reserve_plan.plan(seed, options.steps, options.only) if options.reserve else planner(seed, options.steps)
        )
        print("\n".join(f"{step.number:4} {step}" for step in steps))
        return 0
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background jobs begin with it ignored
    began = time.monotonic()

    def say(line: str) -> None:
        print(f"[{time.monotonic() - began:6.1f} s] {line}", flush=True)

    say(f"seed {seed}, {options.steps} steps" + (f", beside {options.busy} busy processes" if options.busy else ""))
    try:
        if options.reserve:
            problems = reserve_session.run(seed, options.steps, options.kernel, say, options.only, options.busy)
        elif options.san:
            problems = san_session.run(seed, options.steps, options.kernel, say, options.busy)
        elif options.pair:
            problems = pair.run(pair.plan(seed, options.steps), options.kernel, say, options.busy)
        elif options.proofs:
            problems = proofs.run(seed, options.steps, options.kernel, say, options.busy)
        else:
            result, lines = session.run(seed, options.steps, options.kernel, say, options.busy)
            print("\n".join(["", report.summary(result), *lines]), flush=True)
            problems = result.problems()
    except (LostVM, RecordError, session.Inconclusive) as error:
        print(f"\nINCONCLUSIVE: {error}\nseed {seed}", file=sys.stderr)
        return 2
    for problem in problems:
        print(f"NOT WELL: {problem}", file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
