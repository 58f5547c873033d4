# SPDX-License-Identifier: GPL-2.0-or-later
"""Chaos in which the store lies: etcd is restored, or a clone takes a node's name, while one node writes.

The store's history cannot be the judge here. The storage's log alone is: a rival asks all the time, and none of its
writes may come before the holder's last one. It must get the LUN when the holder has ended.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from dataclasses import dataclass

from tools.chaos import session, uses
from tools.chaos.busy import busy_processes
from tools.chaos.faults import ACTS, Scene
from tools.chaos.plan import Use
from tools.chaos.runner import MORE_DISKS, TTL_S
from tools.lab import names, pace
from tools.lab.cluster import Cluster
from tools.lab.machines.vm import CommandFailed, Node
from tools.lab.servers.backups import WAYS, Backup
from tools.lab.uses import ways

CLONE = "clone"
AWAY = ("nobody", "rival", "holder")  # if both were away, nobody could know
MEANWHILE = ("", "kill-enforcerd", "kill-keeper", "pause-node", "kill-leader")
STEPS = 2 * (len(WAYS) + 1)
PATIENCE_S = 900


@dataclass(frozen=True, slots=True)
class Step:
    """``lie``: one of ``WAYS``, or CLONE. ``meanwhile``: a second fault, on the holder."""

    number: int
    lie: str
    holder: int
    away: str
    meanwhile: str

    def __str__(self) -> str:
        return f"node-{self.holder} writes: {self.lie}, {self.away} away, {self.meanwhile or 'no other fault'}"


def plan(seed: int, steps: int) -> list[Step]:
    """Each lie once, in an order that the seed decides, and then all of them again."""
    rng, found, lies = random.Random(seed), list[Step](), list[str]()
    for number in range(1, steps + 1):
        lies = lies or rng.sample([*WAYS, CLONE], len(WAYS) + 1)
        lie, holder, away, meanwhile = lies.pop(), rng.choice((1, 2)), rng.choice(AWAY), rng.choice(MEANWHILE)
        found.append(Step(number, lie, holder, "holder" if lie == CLONE else away, "" if lie == CLONE else meanwhile))
    return found


def run(seed: int, steps: int, kernel: str, say: Callable[[str], None], busy: int = 0) -> list[str]:
    """Return the problems. Raises LostVM."""
    with session.pair(kernel, say) as cluster, busy_processes(busy):
        for node in cluster.nodes:
            ways.bring(node, ways.build(cluster.lab.workdir, "stamp"))
        for step in plan(seed, steps):
            began = time.monotonic()
            try:
                problem = _play(cluster, step)
            except (CommandFailed, pace.TooLate) as error:
                problem = str(error)
            say(f"{step.number:4} {step} ({problem or 'one writer'}; {time.monotonic() - began:.0f} s)")
            cluster.restarts.check(cluster.nodes, f"step {step.number}")
            if problem:
                return [f"step {step.number}, {step}: {problem}", *cluster.restarts.problems]
    return cluster.restarts.problems


def _play(cluster: Cluster, step: Step) -> str:
    holder, rival = cluster.nodes[step.holder - 1], cluster.nodes[2 - step.holder]
    disk, etcd = MORE_DISKS[step.number % len(MORE_DISKS)], cluster.lab.etcd
    assert etcd is not None
    since = disk.mark()
    rival.link(step.away != "rival")
    backup = None if step.lie == CLONE else Backup(etcd, step.lie)
    writer = uses.begin(holder, disk, Use.RAW, patience_s=PATIENCE_S)
    pace.until(90, writer.open, "the holder gets no lease")
    time.sleep(TTL_S + 1)  # a rival that is there sees the lease, and one that is not has been away
    holder.link(step.away != "holder")
    if backup is None:
        names.restart_as(cluster, rival, f"node-{step.holder}", clone_of=holder)
    else:
        backup.restore()
    rival.link(True)
    wanting = uses.begin(rival, disk, Use.RAW, patience_s=PATIENCE_S, count=5)
    if backup is None:
        time.sleep(TTL_S)
        wanting.end()
        names.restart_as(cluster, rival, f"node-{3 - step.holder}")
        wanting = uses.begin(rival, disk, Use.RAW, patience_s=PATIENCE_S, count=5)
    else:
        _rebuild(Scene(cluster, holder, etcd), rival, step.meanwhile, wanting.open)
        time.sleep(TTL_S if step.away == "holder" else 0)
    holder.link(True)
    for node in cluster.nodes:
        cluster.ready(node, 180)
    time.sleep(3)
    ended_early = writer.spawned.wait(0) is not None
    writer.end()
    outcome = uses.outcome(wanting, 90)
    ours, theirs = disk.writes_of(holder, since=since), disk.writes_of(rival, since=since)
    if theirs and theirs[0].number < ours[-1].number:
        return "the rival wrote before the holder had ended"
    if ended_early:
        return "the holder's writes were ended"
    return "" if outcome == "granted" and theirs else f"after the holder's end, the rival is {outcome}"


def _rebuild(scene: Scene, rival: Node, meanwhile: str, too_late: Callable[[], bool]) -> None:
    cluster = scene.cluster
    pace.until(60, lambda: too_late() or cluster.ask(rival, "status")["store"].get("stopped"), "nobody stops the store")
    if too_late():
        return
    for act in ACTS.get(meanwhile, ()):
        act(scene)
        time.sleep(2)
    rebuild = cluster.cli("store rebuild")
    pace.until(180, lambda: rival.run(rebuild, 120).ok, "the store is not rebuilt")
