# SPDX-License-Identifier: GPL-2.0-or-later
"""Puts the floor (:mod:`tools.bench.floor_daemon`) in the place of enforcerd, and repeats a measurement with it."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from errno import EBUSY
from statistics import median

from tools.bench import figures
from tools.bench.figures import Figure
from tools.lab import pace
from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.machines.vm import CommandFailed, Node, Spawned
from tools.lab.uses import ways

NAME = "the floor"
PARTS = ("verdict", "refusal")
FREE_S = 1.5  # by then the floor has given a lease back
_FLOOR_DOWN = (
    "while pgrep -f '[t]ools.bench.floor_start'; do sleep 0.5; done; "
    f"cd {CHECKOUT}; {sys.executable} -m enforcer.daemon.main --detach"
)


@contextmanager
def in_place(cluster: Cluster) -> Iterator[None]:
    """The floor answers on all nodes meanwhile. Nothing may be in use. Raises CommandFailed if it has complained."""
    floors: list[Spawned] = []
    for node in cluster.nodes:
        cluster.stop_daemon(node)
        command = f"{sys.executable} -m tools.bench.floor_daemon {node.name} {' '.join(cluster.lab.etcd_urls)}"
        floors.append(node.spawn(f"cd {CHECKOUT}; exec {command}"))
    try:
        pace.until(60, lambda: all(floor.output() for floor in floors), "the floor does not start")
        _check(floors)
        yield
    finally:
        _check(floors)  # what it says explains a command that has failed
    for floor in floors:
        floor.node.run(f"kill {floor.pid}", check=True)
        floor.wait()
        cluster.start_daemon(floor.node)
    for node in cluster.nodes:
        cluster.ready(node)


def _check(floors: Sequence[Spawned]) -> None:
    for floor in floors:
        if (said := floor.output()).strip() != "ready":
            raise CommandFailed(f"{floor.node.name}: the floor says: {said}")


def _refusal_s(cluster: Cluster) -> float:
    """Of the filesystem that ``figures.refusal`` has made."""
    one, two = cluster.nodes[:2]
    one.run(f"mount -t ext4 {one.device(cluster.disk)}2 {ways.MOUNT_POINT}", check=True)
    dev = f"{two.device(cluster.disk)}2"
    took = figures.timed(two, "mount", figures.REFUSALS, dev, ways.MOUNT_POINT, "ext4", errno=EBUSY)
    one.run(f"umount {ways.MOUNT_POINT}; sleep {FREE_S}", check=True)
    return median(took) / 1e9


def start(cluster: Cluster, node: Node) -> Figure:
    """The start of keeper and daemon beside :mod:`tools.bench.floor_start`. They take turns, as the load varies."""
    run, urls = f"exec {sys.executable} -m tools.bench.floor_start", " ".join(cluster.lab.etcd_urls)
    keeper, daemon = (
        ["-c", f"exec >>/run/floor.log 2>&1; renice -n {nice} $$; cd {CHECKOUT}; {run} {name} {urls}"]
        for name, nice in (("keeper", -10), ("daemon", 0))
    )
    ours, floor = [], []
    for _ in range(figures.STARTS):
        figures.all_down(node)
        floor.append(figures.both_started_ns(node, keeper, daemon))
        node.run(_FLOOR_DOWN, check=True)
        ours.append(figures.both_started_ns(node))
        cluster.ready(node)
    source = f"median of {figures.STARTS} on each side, in turns"
    return Figure(figures.START, median(ours) / 1e9, "s", NAME, median(floor) / 1e9, source)


def beside(cluster: Cluster, ours: Mapping[str, Figure]) -> list[Figure]:
    """Our figures of some ``PARTS``, each beside the same with the floor."""
    again = {
        "verdict": lambda: figures.verdict(cluster.nodes[1])[0].value,
        "refusal": lambda: _refusal_s(cluster),
    }
    with in_place(cluster):
        return [
            replace(figure, counterpart=NAME, beside=again[part](), source="the same calls with both daemons")
            for part, figure in ours.items()
        ]
