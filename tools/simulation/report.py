# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs seeds or a story, and prints what came of them. Each function returns the exit code."""

from __future__ import annotations

import contextlib
from argparse import Namespace
from collections import Counter

from tools.simulation import plans, runs
from tools.simulation.judges import classes
from tools.simulation.stories import (  # noqa: F401, for their stories
    disk_space_stories,
    drift,
    drill_stories,
    episode_stories,
    mark_stories,
    mirror_stories,
    neighbour_stories,
    rare_stories,
    settings_stories,
    stories,
)
from tools.simulation.stories.story import STORIES


def of_story(options: Namespace) -> int:
    result = runs.run(*STORIES[options.story], options.seed or 0)
    _show(options.story, result, trace=options.trace)
    return int(bool(result.complaints))


def of_seeds(seeds: range, options: Namespace) -> int:
    total = Counter[str]()
    cpu_s = 0.0
    failed: list[tuple[plans.Plan, str]] = []  # each with its worst judge
    try:
        with contextlib.closing(runs.run_plans(map(plans.make, seeds), options.jobs)) as results:
            for plan, result in results:
                total.update(result.counts, seeds=1)
                cpu_s += result.cpu_s
                if result.complaints:
                    failed.append((plan, classes.worst(result.complaints)))
                setup = plan.setup
                kind = plan.episode or f"{setup.nodes} nodes"
                title = f"seed {plan.seed} ({kind}, {setup.stack}, takeover {setup.takeover})"
                _show(title, result, trace=options.trace)
                if failed and not options.keep_going:
                    break
    finally:  # an interrupted run has its totals too
        if options.keep_going:
            _show_classes(failed)
        counts = ", ".join(f"{name}: {count}" for name, count in sorted(total.items()))
        print(f"{counts}, CPU seconds: {cpu_s:.0f}, failed: {len(failed)}", flush=True)
    if failed and not (options.keep_going or options.no_shrink):
        _show_shrunk(*failed[0])
    return int(bool(failed))


def _show(title: str, result: runs.Result, *, trace: bool) -> None:
    if trace:
        print(result.trace)
    judge = classes.worst(result.complaints) if result.complaints else ""
    outcome = f"FAILED ({classes.of_judge(judge)}: {judge})" if judge else "passed"
    print(f"{title}: {outcome}, digest {result.digest}", flush=True)
    for judge, text in result.complaints.items():
        print(f"  {judge} {text}", flush=True)


def _show_classes(failed: list[tuple[plans.Plan, str]]) -> None:
    for name in classes.CLASSES:
        own = sorted((plan.seed, judge) for plan, judge in failed if classes.of_judge(judge) == name)
        print(f"{name}: {len(own)}", *(f"{seed} ({judge})" for seed, judge in own), sep="  ")


def _show_shrunk(plan: plans.Plan, judge: str) -> None:
    print(f"shrinking the {len(plan.steps)} steps of seed {plan.seed}; that may take a minute", flush=True)
    plan = runs.shrink(plan, judge)
    print(runs.run(runs.story_of(plan), plan.setup, plan.seed).trace)
    print(f"These steps are enough for {judge}, with {plan.setup}:")
    for step in (*plan.steps, *plan.drills, *plan.bursts, *plan.depositions, *filter(None, [plan.restore])):
        print(f"  {step!r}")
