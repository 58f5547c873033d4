# SPDX-License-Identifier: GPL-2.0-or-later
"""``python -m tools.chaos.kubernetes [--seed N] [--steps N] [--only N...]``: a run and its verdict.

The exit code is 0 if all promises held, 1 if one was broken, and 2 if the lab failed.
"""

from __future__ import annotations

import argparse
import random
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Sequence
from pathlib import Path

from tools.chaos.kubernetes import session
from tools.chaos.kubernetes.judge import Broken
from tools.chaos.kubernetes.plan import STEPS, plan
from tools.lab.kubernetes.programs import NoKubernetes

PROGRAM = "python -m tools.chaos.kubernetes"


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(prog=PROGRAM, description="Seeded faults on two API servers, without guests.")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 20), help="which plan (default: any)")
    parser.add_argument("--steps", type=int, default=STEPS, help=f"how many (default: {STEPS})")
    parser.add_argument("--only", type=int, nargs="+", metavar="N", help="play only the steps with these numbers")
    parser.add_argument("--list", action="store_true", help="print the plan and do nothing")
    options = parser.parse_args(arguments)
    numbers = options.only or range(1, options.steps + 1)
    if min(numbers, default=0) < 1:
        parser.error("--steps and --only take numbers from 1 on")
    steps = [step for step in plan(options.seed, max(numbers)) if step.number in numbers]
    if options.list:
        print("\n".join(map(str, steps)))
        return 0
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background jobs begin with it ignored
    place = Path(tempfile.mkdtemp(prefix="kubernetes-faults-", dir="/var/tmp"))
    _say(f"seed {options.seed}; the logs are in {place}, and stay if the run fails")
    code = 0
    try:
        session.run(steps, place, _say)
    except Broken as broken:
        print(f"NOT WELL: {broken}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        code = 130
    except NoKubernetes as missing:
        print(missing, file=sys.stderr)
        code = 2
    except Exception:
        print(f"{traceback.format_exc()}INCONCLUSIVE: the lab has failed", file=sys.stderr)
        return 2
    shutil.rmtree(place)
    return code


def _say(line: str) -> None:
    print(time.strftime("%H:%M:%S"), line, flush=True)  # as in the logs


if __name__ == "__main__":
    sys.exit(main())
