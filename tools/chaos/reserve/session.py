# SPDX-License-Identifier: GPL-2.0-or-later
"""One run with reservations, from the boot of the machines to its verdict."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection, Iterator
from statistics import median

from tools.chaos import check
from tools.chaos.busy import busy_processes
from tools.chaos.history import tenures
from tools.chaos.reserve import judge, renewals
from tools.chaos.reserve.faults import ACTS
from tools.chaos.reserve.machines import ReservedChaosSan
from tools.chaos.reserve.plan import plan
from tools.chaos.reserve.scene import Scene, Tally
from tools.chaos.san.runner import NotLive
from tools.chaos.san.session import SLACK_S, writes_since
from tools.chaos.session import RES
from tools.chaos.watch import Watch
from tools.lab import pace
from tools.lab.machines.vm import CommandFailed, GuestError
from tools.lab.uses import ways

_LOGS = """
tail -n 40 /run/enforcerd.log; tail -n 8 /run/keeper.log /run/multipathd.log
echo '==> audit log <=='; tail -n 8 /var/log/enforcer/audit.jsonl |
    grep -oE '"(time|kind|effect|reason)": *"[^"]*"' | paste -s
echo '==> kernel <=='; dmesg | tail -n 15; grep /run/san /proc/mounts; timeout 20 multipathd show topology
"""
_FAILURES = (NotLive, pace.TooLate, CommandFailed, GuestError)


def run(
    seed: int, steps: int, kernel: str, say: Callable[[str], None], only: Collection[str] = (), busy: int = 0
) -> list[str]:
    """Do the steps up to the first that fails, and return what is wrong. Raises LostVM, and RecordError."""
    with ReservedChaosSan(kernel, say) as san, busy_processes(busy):
        assert san.lab.etcd is not None
        for node in san.nodes:
            ways.bring(node, ways.build(san.lab.workdir, "stamp"))
        tally, notes, problems = Tally({n.name: [0.0] for n in san.nodes}), list[tuple[float, str]](), list[str]()
        with Watch(san.lab.etcd) as watch, renewals.sampled(san.lab.etcd) as renewed:
            parts, mark = san.parts(), san.array.mark()
            for step in plan(seed, steps, only):
                notes.append((time.time(), f"step {step.number}: {step}"))
                scene = Scene(san, watch, tally, step)
                try:
                    ACTS[step.fault](scene)
                    scene.close()
                    san.restarts.check(san.nodes, f"step {step.number}")
                except (*_FAILURES, KeyboardInterrupt) as error:  # what was done is judged all the same
                    problems.append(f"{notes[-1][1]}: {str(error) or 'interrupted'}")
                    say("\n".join([f"FAILED: {problems[-1]}", repr(step), *_state(scene)]))
                    break
                san.array.mark()  # reads the record, and the array's clock, while both are fresh
                say(f"{step.number:4} {step} ({time.time() - notes[-1][0]:.0f} s)")
            writes = list(judge.writes_by_part(writes_since(san, tally.boots, mark), parts))
            watch.catch_up()
            changes, clock = watch.changes(), watch.clock(SLACK_S)
    held = list(judge.tenures_by_part(tenures(changes, RES), parts))
    verdict = check.check(held, writes, clock)
    for violation in verdict.violations[:3]:
        say("\n".join([f"VIOLATION on {violation.lun}:", *check.time_line(violation, held, writes, clock, notes)]))
    again = f" --only {' '.join(only)}" if only else ""
    again += f" --busy {busy}" if busy else ""
    say(f"again: python -m tools.chaos --san --reserve --seed {seed} --steps {steps}{again}")
    say(f"evictions {judge.evictions(changes)}; {dict(tally.events)}")
    if took := tally.takeovers_s:
        say(f"{len(took)} takeovers took {median(took):.1f} s (median), at most {max(took):.1f} s")
    say(f"writes: {dict(verdict.writes)}, {verdict.in_doubt} within {verdict.bound_s:.2f} s of a grant or a release")
    hasty = list(judge.hasty_bars(changes, clock, san.ttl_s, renewed, tally.returns))
    say(f"bars that came too soon: {len(hasty)}, by {len(renewed)} samples of renewals")
    problems += hasty[:5] if renewed else ["no renewal was seen, so the evictions are not judged"]
    if len(verdict.writes) < len(san.nodes):
        problems.append("a node wrote nothing, so nothing is proven")
    return [*(f"{each.lun}: {each.what}" for each in verdict.violations[:5]), *san.restarts.problems, *problems]


def _state(scene: Scene) -> Iterator[str]:
    """Describe the store, the array and the nodes after a failed step."""
    san, volume = scene.san, scene.volume
    yield f"roster: {san.roster(volume)}"
    yield f"leases: { {key: each.value for key, each in san.leases_on(volume).items()} }"
    san.array.let_go(volume)
    for node in (node for node in san.nodes if node.alive):
        node.resume()  # a paused one would not answer
        with contextlib.suppress(*_FAILURES):
            yield f"{node.name}:\n{node.run(_LOGS).out}"
            yield f"{node.name} reads {san.reserved(node, volume)}"
