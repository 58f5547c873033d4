# SPDX-License-Identifier: GPL-2.0-or-later
"""The conditions under which a life runs, and the same life without the gate as their oracle."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from lab_life import Life
from lab_luns import luns
from lab_run import Run, StepFailed

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.story import NotAsTold, RefusedOrLate

Condition = Callable[[Run], None]


class FaultOfTheTest(NotAsTold):
    """A step fails without the gate too."""


def plain(run: Run) -> None:
    run.create()
    run.steps()
    run.end()


def first_start(run: Run) -> None:
    """Start the holder's daemon for the first time when the stack is in use."""
    run.gate_down(run.holder)
    run.create()
    _start_daemon(run)
    run.ungated.clear()
    with contextlib.suppress(pace.TooLate):  # the rival will show what a missing lease means
        pace.until(30, run.all_leased, "")
    run.intrude()
    run.steps()
    run.end()


def restart(run: Run) -> None:
    """Restart the holder's daemon when the stack is in use."""
    run.create()
    run.cluster.stop_daemon(run.holder)
    run.intrude()
    _start_daemon(run)
    run.intrude()
    run.steps()
    run.end()


def store_away(run: Run) -> None:
    """Take each step after the holder's deadline. A step that may be refused then must work when the store is back."""
    run.create()
    for step in run.life.steps:
        _stop_store(run.cluster)
        if run.refused_without_store(step):
            _start_store(run.cluster)
        run.step(step)
    _start_store(run.cluster)
    run.intrude()
    run.end()


def both_begin(run: Run) -> None:
    """Begin a stopped stack on both nodes at once. One of them goes on."""
    run.create()
    run.stop()
    run.wait_free()
    run.begin_on_both()
    run.steps()
    run.end()


def holder_dies(run: Run) -> None:
    """Switch the holder off when the stack is in use. The rival goes on after the fencing, and not before."""
    run.create()
    boot_id = run.holder.boot_id
    run.holder.power_off()
    if not run.ungated:
        _confirm_fencing(run, boot_id)
    run.swap()
    run.begin()
    run.steps()
    run.end()


CONDITIONS = {each.__name__: each for each in (plain, first_start, restart, store_away, both_begin, holder_dies)}


def live(cluster: Cluster, life: Life, condition: Condition) -> None:
    """Run a life under a condition. If a step fails, run it without the gate to learn whose fault that is.

    A life in which every step works needs no oracle: nothing was worse than without the gate.
    """
    try:
        with luns(cluster, life.disks, life.mib) as disks:
            condition(Run(cluster, life, disks))
    except StepFailed as failure:
        cluster.anew()
        try:
            _without_gate(cluster, life, holder_dies if condition is holder_dies else plain)
        except StepFailed as also:
            raise FaultOfTheTest(f"without the gate: {also}\nwith it: {failure}") from None
        raise RefusedOrLate(f"this works without the gate: {failure}") from None


def _without_gate(cluster: Cluster, life: Life, condition: Condition) -> None:
    with luns(cluster, life.disks, life.mib) as disks:
        run = Run(cluster, life, disks)
        for node in cluster.nodes:
            run.gate_down(node)
        condition(run)


def _start_daemon(run: Run) -> None:
    run.cluster.ready(run.holder, daemon=run.cluster.start_daemon(run.holder))


def _stop_store(cluster: Cluster) -> None:
    """Stop all members of etcd, and wait until each node's deadline has passed."""
    cluster.lab.etcd.kill()

    def left_s() -> float:
        return max(cluster.ask(node, "status")["keeper"]["deadline_in_s"] or 0 for node in cluster.nodes)

    pace.until(2 * cluster.ttl_s, lambda: left_s() <= 0, "a node's deadline does not pass", every_s=1)


def _start_store(cluster: Cluster) -> None:
    cluster.lab.etcd.start()
    for node in cluster.nodes:
        cluster.ready(node)
        pace.until(
            30, lambda node=node: (cluster.ask(node, "status")["keeper"]["deadline_in_s"] or 0) > 0, "no session"
        )


def _confirm_fencing(run: Run, boot_id: str) -> None:
    def stranded() -> list[dict]:
        return [lease for lease in run.cluster.leases(run.rival) if lease["liveness"] == "stranded"]

    leases = pace.until(3 * run.cluster.ttl_s, stranded, "the dead node's leases are not stranded", every_s=1)
    run.intrude()
    said = run.cluster.ask(run.rival, "fence-confirm", node=leases[0]["holder"]["node"], boot_id=boot_id, force=False)
    assert said.get("resources"), said
