# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs real daemons and keepers under seeded faults, in virtual time. The exit code is 1 if a judge complains."""

from __future__ import annotations

import argparse
import os
import signal
import sys

from tools.simulation import planting


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tools.simulation", description=__doc__)
    parser.add_argument("--seed", type=_positive, help="the first seed; alone, it is the only one (default: 1)")
    parser.add_argument("--seeds", type=_positive, help="so many seeds (default: 50)")
    parser.add_argument("--story", metavar="NAME", help="play this story instead of seeds")
    parser.add_argument("--trace", action="store_true", help="print all nodes, etcd and the array on one time line")
    parser.add_argument("--keep-going", action="store_true", help="run all seeds, and total the failures by class")
    parser.add_argument("--no-shrink", action="store_true", help="end at the first failure, and do not shrink it")
    parser.add_argument(
        "--mutant", metavar="NAME", nargs="+", default=(), help="with these of tools/mutants, in memory"
    )
    parser.add_argument("--jobs", type=_positive, default=len(os.sched_getaffinity(0)), help="seeds at a time")
    return parser


def _positive(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"{text!r} is no whole number above 0")
    return int(text)


def main() -> int:
    parser = _parser()
    options = parser.parse_args()
    if options.story and options.seeds:
        parser.error("a story runs once: leave out --seeds")
    if os.environ.get("PYTHONHASHSEED") != "0":  # the product walks through sets of strings
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "PYTHONHASHSEED": "0"})
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        planting.plant(options.mutant)
    except ValueError as error:
        parser.error(str(error))
    from tools.simulation import report  # they load the product, so they follow the planting
    from tools.simulation.stories import story  # they load the product, so they follow the planting

    if options.story is None:
        first = options.seed or 1
        return report.of_seeds(range(first, first + (options.seeds or (1 if options.seed else 50))), options)
    if options.story not in story.STORIES:
        parser.error(f"there is no story {options.story!r}: {', '.join(story.STORIES)}")
    return report.of_story(options)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    except BrokenPipeError:
        os._exit(128 + signal.SIGPIPE)  # an ordinary exit would try to write the rest
