# SPDX-License-Identifier: GPL-2.0-or-later
"""The conditions under which a life runs, and the same life without the gate as their oracle."""

from __future__ import annotations

from collections.abc import Callable

from lab_life import Life
from lab_luns import luns, outlast_timers
from lab_mirror_run import MirrorRun
from lab_run import Run, StepFailed

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.machines.disk import SharedDisk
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
    try:
        pace.until(30, run.all_leased, "a disk of the stack gets no lease")
    finally:
        run.intrude()  # it shows what a missing lease means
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
    """Take each step after the holder's deadline, and stop the stack then.

    A step that may be refused must work when the store is back. Only the holder loses the store. A rival without
    it could get no lease anyway, so its tries would prove little.
    """
    run.create()
    for step in run.life.steps:
        _lose_store(run)
        if run.refused_without_store(step):
            _regain_store(run)
        run.step(step)
    _lose_store(run)
    run.stop()
    _regain_store(run)
    run.end_stopped()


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


def disk_vanishes(run: MirrorRun) -> None:
    """Let each node lose the far disk of a mirror. The holder goes on, and the rival gets no half until it stops."""
    run.create()
    run.lose(run.holder, "B")
    run.lose(run.rival, "A")
    run.write("the loss")
    outlast_timers()
    run.refuse_rival("B")
    run.mount_again()
    run.refuse_rival("B")
    run.stop()
    run.wait_free()
    run.admit_rival("B")
    run.wait_free()


def late_release(run: MirrorRun) -> None:
    """Stop a mirror with an outdated member, while a tool has the good one open. The rival gets no member meanwhile."""
    run.create()
    run.outdate_b()
    with run.stopped_with_a_open():
        outlast_timers()
        run.refuse_rival("AB")
        run.refuse_rival("B")
        run.lose(run.rival, "A")
        run.refuse_rival("B")
        run.regain(run.rival, "A")
    run.wait_free()
    run.admit_rival("AB", then=f"intact {run.life.data}")
    run.wait_free()


CONDITIONS = {each.__name__: each for each in (plain, first_start, restart, store_away, both_begin, holder_dies)}
OF_MIRRORS = {each.__name__: each for each in (disk_vanishes, late_release)}


def live(cluster: Cluster, life: Life, condition: Condition) -> None:
    """Run a life under a condition. If a step fails, run it without the gate to learn whose fault that is.

    A life in which every step works needs no oracle: nothing was worse than without the gate.
    """
    try:
        with luns(cluster, life.disks, life.mib) as disks:
            condition(_run(cluster, life, disks))
    except StepFailed as failure:
        cluster.anew()
        try:
            _without_gate(cluster, life, condition if condition in (holder_dies, *OF_MIRRORS.values()) else plain)
        except StepFailed as also:
            raise FaultOfTheTest(f"without the gate: {also}\nwith it: {failure}") from None
        raise RefusedOrLate(f"this works without the gate: {failure}") from None


def _run(cluster: Cluster, life: Life, disks: list[SharedDisk]) -> Run:
    return (MirrorRun if life.mirror else Run)(cluster, life, disks)


def _without_gate(cluster: Cluster, life: Life, condition: Condition) -> None:
    with luns(cluster, life.disks, life.mib) as disks:
        run = _run(cluster, life, disks)
        for node in cluster.nodes:
            run.gate_down(node)
        condition(run)


def _start_daemon(run: Run) -> None:
    run.cluster.ready(run.holder, daemon=run.cluster.start_daemon(run.holder))
    run.say("the daemon is ready")


def _lose_store(run: Run) -> None:
    """Cut the holder's cable to the store, and wait until its deadline has passed and its session has ended."""
    run.holder.link(False)
    pace.until(2 * run.cluster.ttl_s, lambda: _left_s(run) <= 0, "the holder's deadline does not pass", every_s=1)
    _wait_stranded(run)


def _regain_store(run: Run) -> None:
    run.holder.link(True)
    run.cluster.ready(run.holder)
    pace.until(30, lambda: _left_s(run) > 0 and not _stranded(run), "the holder gets no new session")


def _left_s(run: Run) -> float:
    return run.cluster.ask(run.holder, "status")["keeper"]["deadline_in_s"] or 0


def _stranded(run: Run) -> list[dict]:
    return [lease for lease in run.cluster.leases(run.rival) if lease["liveness"] == "stranded"]


def _wait_stranded(run: Run) -> list[dict]:
    return pace.until(3 * run.cluster.ttl_s, lambda: _stranded(run), "the holder's leases are not stranded", every_s=1)


def _confirm_fencing(run: Run, boot_id: str) -> None:
    name = _wait_stranded(run)[0]["holder"]["node"]
    run.intrude()
    said = run.cluster.ask(run.rival, "fence-confirm", node=name, boot_id=boot_id, force=False)
    assert said.get("resources"), said
