# SPDX-License-Identifier: GPL-2.0-or-later
"""The stories and the first seeds, as ``make simulate`` runs them."""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tools.simulation.report import STORIES

COMMAND = (sys.executable, "-m", "tools.simulation", "--jobs", "1")
CHECKOUT = Path(__file__).parents[2]


def simulate(*words, code=0):
    done = subprocess.run([*COMMAND, *map(str, words)], cwd=CHECKOUT, capture_output=True, text=True)
    assert done.returncode == code, done.stdout[-8000:] + done.stderr
    return done.stdout + done.stderr


PLAYER = """
import json, sys
from tools.simulation import report, runs
for name in sys.stdin:
    result = runs.run(*report.STORIES[name.strip()])
    print(json.dumps([result.complaints, result.trace[-8000:]]), flush=True)
"""


@pytest.fixture(scope="module")
def player():
    """One process for all stories, because loading the product takes longer than most of them."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(
        [sys.executable, "-c", PLAYER], cwd=CHECKOUT, env=os.environ | {"PYTHONHASHSEED": "0"}, **pipes
    ) as run:
        yield run


@pytest.mark.parametrize("name", STORIES)
def test_no_judge_complains_about_a_story(player, name):
    print(name, file=player.stdin, flush=True)
    complaints, trace = json.loads(player.stdout.readline())
    assert not complaints, trace


@pytest.mark.parametrize(
    "first", [pytest.param(1, marks=pytest.mark.soak), 6, pytest.param(11, marks=pytest.mark.soak)]
)
def test_no_judge_complains_about_a_seed(first):
    said = simulate("--seed", first, "--seeds", 5, "--no-shrink")
    counts = {name: int(count) for name, count in re.findall(r"(\w+): (\d+)", said.splitlines()[-1])}
    assert counts["seeds"] == 5 and counts["uses"] > 5
    if first % 10 == 1:  # the long ones
        assert counts["faults"] > 250 and counts["drills"] == 10 and counts["takeovers"] >= 3


def test_it_can_go_on_after_a_failure_and_totals_the_failures_by_class():
    said = simulate("--seed", 6, "--seeds", 2, "--keep-going", "--mutant", "grant-needs-no-checks", code=1)
    six, seven = re.findall(r"FAILED \(safety: (old-cache|unchecked)\)", said)
    assert f"safety: 2  6 ({six})  7 ({seven})\nrefused failover: 0\nwrong warning: 0\n" in said


@pytest.mark.parametrize("seed", [pytest.param(3, marks=pytest.mark.soak), 8])  # a long one and a short one
def test_a_seed_replays_exactly_whatever_ran_before_it(seed):
    alone = simulate("--seed", seed, "--trace").rsplit("\n", 2)[0]
    assert alone in simulate("--seed", seed - 1, "--seeds", 2, "--trace")
    assert {"node-0", "node-1", "etcd", "plan"} <= {line.split()[1] for line in alone.splitlines()}


@pytest.mark.parametrize(
    ("story", "mutant", "judge"),
    [
        ("overtaken-grant", "overtaken-grant", "false-record"),
        ("member-refused-without-daemon", "refused-member-forgotten", "old-half"),
        ("drift-of-disks", "peer-audit-unseen", "false-protected|unnamed"),
    ],
)
def test_a_mutant_fails_its_story(story, mutant, judge):
    assert re.search(f"  ({judge}) ", simulate("--story", story, "--mutant", mutant, code=1))


@pytest.mark.parametrize("option", ["--seed", "--seeds", "--story", "--mutant"])
def test_a_wrong_value_is_named(option):
    assert "'seven'" in simulate(option, "seven", code=2)


def test_an_interrupt_ends_it_with_its_totals_and_without_a_traceback():
    command = (*COMMAND, "--seed", "6", "--seeds", "50", "--keep-going")
    with subprocess.Popen(command, cwd=CHECKOUT, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as run:
        run.stdout.readline()
        run.send_signal(signal.SIGTERM)
        said, errors = run.communicate()
        assert (errors, run.returncode) == (b"", 130)
        assert b"wrong warning: " in said and b"seeds: " in said


INTERRUPTED = """
import os, signal, sys
from tools.simulation import plans, runs
runs._MEMORY, runs.story_of = sys.argv[1], lambda plan: lambda site: None
plan, parent = plans.make(1), os.getpid()
signal.signal(signal.SIGTERM, signal.default_int_handler)
for name in ("fork", "waitid", "wait4", "close"):
    for start in (lambda: runs.run(runs.story_of(plan), plan.setup), lambda: list(runs.run_plans([plan] * 2, 2))):
        real = getattr(os, name)
        def once(*arguments):
            setattr(os, name, real)
            result = real(*arguments)
            if os.getpid() == parent:
                signal.raise_signal(signal.SIGTERM)
            return result
        setattr(os, name, once)
        try:
            start()
        except KeyboardInterrupt:
            try:
                print("a child is left:", os.wait())
            except ChildProcessError:
                print(name, *os.listdir(sys.argv[1]))
"""


def test_an_interrupt_while_a_run_starts_or_ends_leaves_no_process_and_no_file(tmp_path):
    done = subprocess.run([sys.executable, "-c", INTERRUPTED, tmp_path], cwd=CHECKOUT, capture_output=True, text=True)
    assert done.stderr == ""
    assert done.stdout.splitlines() == ["fork", "fork", "waitid", "waitid", "wait4", "wait4", "close", "close"]
