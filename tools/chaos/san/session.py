# SPDX-License-Identifier: GPL-2.0-or-later
"""One run on the SAN, from the boot of the machines to its verdict."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

from tools.chaos import check
from tools.chaos.busy import busy_processes
from tools.chaos.history import Write, tenures
from tools.chaos.san.machines import ChaosSan
from tools.chaos.san.plan import plan
from tools.chaos.san.runner import NotLive, Runner
from tools.chaos.session import RES
from tools.chaos.watch import Watch
from tools.lab import pace
from tools.lab.machines.vm import CommandFailed, GuestError

SLACK_S = 0.25  # the array's clock is read by a round trip
EVERYTHING_EVERY = 20  # steps
_LOGS = "tail -n 25 /run/enforcerd.log /run/keeper.log /run/multipathd.log; timeout 20 multipathd show topology"


def run(seed: int, steps: int, kernel: str, say: Callable[[str], None], busy: int = 0) -> list[str]:
    """Do the steps, and return what is wrong. Raises LostVM, and RecordError."""
    with ChaosSan(kernel, say) as san, busy_processes(busy):
        assert san.lab.etcd is not None
        with Watch(san.lab.etcd) as watch:
            runner, mark, notes, problems = Runner(san), san.array.mark(), list[tuple[float, str]](), list[str]()
            try:
                for step in plan(seed, steps):
                    notes.append((time.time(), f"step {step.number}: {step}"))
                    known = len(san.restarts.problems)
                    runner.do(step)
                    san.array.mark()  # reads the record, and the array's clock, while both are fresh
                    say(f"{step.number:4} {step} ({time.time() - notes[-1][0]:.0f} s)")
                    if step.number % EVERYTHING_EVERY == 0 or step.number == steps:
                        runner.everything_moves()
                    for problem in san.restarts.problems[known:]:  # the verdict may be hours away
                        say(problem)
            except (NotLive, pace.TooLate, CommandFailed, GuestError) as error:
                problems.append(f"{notes[-1][1]}: {error}")
                san.restarts.check(san.nodes, "the step that failed")
                for node in (node for node in san.nodes if node.alive):
                    say(f"{node.name}:\n{node.run(_LOGS).out}")
            except KeyboardInterrupt:  # what was done is judged all the same
                problems.append("interrupted")
            san.lab.etcd.resume()
            writes = writes_since(san, runner.boots, mark)
            watch.catch_up()
            held, clock = tenures(watch.changes(), RES), watch.clock(SLACK_S)
    verdict = check.check(held, writes, clock)
    for violation in verdict.violations[:3]:
        say("\n".join([f"VIOLATION on {violation.lun}:", *check.time_line(violation, held, writes, clock, notes)]))
    say(f"seed {seed}; again: make chaos SAN=1 SEED={seed} STEPS={steps}" + (f" BUSY={busy}" if busy else ""))
    say(f"hand-overs {verdict.hand_overs}, takeovers {verdict.takeovers}; rivals: {dict(runner.rivals)}")
    say(f"writes: {dict(verdict.writes)}, {verdict.in_doubt} within {verdict.bound_s:.2f} s of a grant or a release")
    say(f"{len(runner.waits_s)} checks of liveness, the longest took {max(runner.waits_s, default=0):.1f} s")
    if len(verdict.writes) < len(san.nodes):
        problems.append("a node wrote nothing, so nothing is proven")
    violations = (f"{each.lun}: {each.what}" for each in verdict.violations[:5])
    return [*violations, *san.restarts.problems, *runner.problems, *problems]


def writes_since(san: ChaosSan, boots: Mapping[str, list[float]], mark: int) -> list[Write]:
    """Read the array's record for ``check``. ``boots``: when each boot of a node began."""
    volumes = (*(stack.volume for stack in san.stacks), *(spare for pair in san.spares.values() for spare in pair))
    luns, found = {volume.name: volume.lun for volume in volumes}, []
    for each in san.array.writes(since=mark):
        booted_s = max(at_s for at_s in boots[each.node] if at_s <= each.at_s)
        node = each.node.replace("node", "node-")
        found.append(Write(each.at_s, luns[each.volume], node, booted_s, each.offset, each.count))
    return found
