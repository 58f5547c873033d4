# SPDX-License-Identifier: GPL-2.0-or-later
"""Measures what a fleet asks of a real API server, and derives the cost of a thousand nodes.

One fleet grows from size to size. At each size, all nodes do each piece of work in turn, and nothing waits until it is
due. The requests of a quiet node do not grow with the fleet. But the server scans all objects of a kind for a list by
label, and a sweep has several. So a second figure extends the sweep's cost along the line through two sizes.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import os
import resource
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from enforcer.daemon.reconcile.reconcile import EVERY_S
from enforcer.stores.kubernetes.snapshots import SWEEP_S
from enforcer.util.errors import EnforcerError
from tools.lab.kubernetes.control_plane import ControlPlane
from tools.lab.kubernetes.programs import NoKubernetes
from tools.lab.pace import TooLate
from tools.lab.servers.etcd import EtcdError
from tools.scaling.kubernetes_node import VOLUMES, KubernetesNode
from tools.scaling.meter import Cost, Meter, a_second

SIZES = (10, 300)
DERIVED = 1000  # nodes
APART = 200  # nodes; a line through two closer sizes would only extend their noise
RENEW_S = 10.0  # as enforcer setup --kubernetes writes it, with a ttl of 40 s
WATCHES = 2  # looks for taints between two sweeps, with that ttl
TIMES = 600  # for each piece of quiet work, so that the server's garbage collection is in the mean
GRANTS = 60
IDLE_S = 5.0
SETTLING = 3  # sweeps of each node: it hears the news, the others stop telling it, and it sees that

RENEWAL = "a renewal of the session"
QUIET = "a round without a sweep"
SWEEP = "a round with a sweep"
WATCH = "a round with a look for taints"
GRANT = "a grant with its release"


@dataclass(frozen=True, slots=True)
class Fleet:
    """One size. ``idle``: the cores that the servers use while no node asks."""

    nodes: int
    costs: dict[str, Cost]
    idle: float

    def a_second(self) -> Cost:
        """The mean cost of a node while nothing changes."""
        rates = {RENEWAL: 1 / RENEW_S, SWEEP: 1 / SWEEP_S, WATCH: WATCHES / SWEEP_S}
        rates[QUIET] = 1 / EVERY_S - rates[SWEEP] - rates[WATCH]
        return a_second([(self.costs[what], rate) for what, rate in rates.items()])


async def grown(
    plane: ControlPlane, sizes: Sequence[int], place: Path, *, roll_out: bool = False
) -> AsyncIterator[Sequence[KubernetesNode]]:
    """Let nodes join, and yield them in their steady state at each of these rising sizes."""
    nodes: list[KubernetesNode] = []
    try:
        for size in sizes:
            while len(nodes) < size:
                nodes.append(KubernetesNode(plane, len(nodes), place, roll_out=roll_out))
                await nodes[-1].join()
            for _ in range(SETTLING):
                for node in nodes:
                    await node.round(sweeps=True)
                for node in nodes:
                    node.stop_telling()
            yield nodes
    finally:
        for node in nodes:
            await node.client.close()


async def measured(nodes: Sequence[KubernetesNode], meter: Meter) -> Fleet:
    """Measure each piece of work, spread evenly over the nodes."""

    async def cost(what: str, times: int, work: Callable[[KubernetesNode], Awaitable[None]]) -> Cost:
        turns = [nodes[turn * math.ceil(len(nodes) / times) % len(nodes)] for turn in range(times)]

        async def all_turns() -> None:
            for node in turns:
                await work(node)

        return await meter.cost(what, times, [node.client for node in nodes], all_turns)

    await meter.learn_idle(IDLE_S)
    costs = [
        await cost(SWEEP, TIMES, partial(KubernetesNode.round, sweeps=True)),
        await cost(RENEWAL, TIMES, KubernetesNode.renew),
        await cost(WATCH, TIMES, partial(KubernetesNode.round, watches=True)),
        await cost(QUIET, TIMES, KubernetesNode.round),
        await cost(GRANT, GRANTS, lambda node: node.use(node.spare)),
    ]
    return Fleet(len(nodes), {each.what: each for each in costs}, meter.idle)


def table(fleet: Fleet) -> str:
    """Format one size for people."""
    each, head = fleet.a_second(), f"{fleet.nodes:,} nodes, {VOLUMES} volumes each, 1 common LUN"
    return "\n".join(
        [
            f"{head:<50}{'requests':>9}{'KiB':>10}{'CPU ms':>9}{'API ms':>9}",
            *(cost.row() for cost in (*fleet.costs.values(), each)),
            f"  {fleet.nodes:,} times that: {each.server_s * fleet.nodes:.2f} cores of the API server and its etcd, "
            f"which use {fleet.idle:.2f} more when idle",
        ]
    )


def comparison(few: Fleet, many: Fleet) -> str:
    """Format the ratios of two sizes, and the figure for a thousand nodes."""
    head = f"{many.nodes:,} nodes as a multiple of {few.nodes:,}"
    lines = [f"{head:<50}{'requests':>9}{'bytes':>10}{'CPU':>9}{'API':>9}"]
    small, large = few.a_second(), many.a_second()
    for a, b in (*zip(few.costs.values(), many.costs.values(), strict=True), (small, large)):
        asks = a.requests > 0  # else the servers' time is noise
        lines.append(
            f"  {a.what:<48}{_ratio(b.requests, a.requests):>9}{_ratio(b.bytes, a.bytes):>10}"
            f"{_ratio(b.node_s, a.node_s):>9}{_ratio(b.server_s, a.server_s * asks):>9}"
        )
    lines.append(
        f"{DERIVED:,} quiet nodes: {large.requests * DERIVED:.0f} requests a second, and "
        f"{large.server_s * DERIVED:.2f} cores if each costs what it does among {many.nodes:,}"
    )
    if many.nodes - few.nodes >= APART:
        more = {what: max(0.0, many.costs[what].server_s - few.costs[what].server_s) for what in (SWEEP, WATCH)}
        slope = (more[SWEEP] + WATCHES * more[WATCH]) / (many.nodes - few.nodes)
        extended = large.server_s + slope * (DERIVED - many.nodes) / SWEEP_S
        lines.append(f"  {extended * DERIVED:.2f} cores if the cost of its lists grows on in a straight line")
    return "\n".join(lines)


def _ratio(new: float, old: float) -> str:
    return f"{new / old:.2f}" if old else "-"


async def _report(plane: ControlPlane, sizes: Sequence[int], place: Path) -> None:
    meter, fleets = Meter([plane.process, *(member.process for member in plane.etcd.members)]), []
    async for nodes in grown(plane, sizes, place):
        fleets.append(await measured(nodes, meter))
        print(f"\n{table(fleets[-1])}\n", flush=True)
    if fleets[1:]:
        print(comparison(fleets[0], fleets[-1]))


def run(sizes: Sequence[int]) -> None:
    """Start a control plane, and print the figures. Raises NoKubernetes."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 8 * sizes[-1])), hard))
    with tempfile.TemporaryDirectory(prefix="enforcer-fleet-") as place:
        plane = ControlPlane(Path(place) / "plane")
        print(f"fleet: an API server starts, and up to {sizes[-1]:,} nodes join; that takes minutes", flush=True)
        try:
            plane.start()
            plane.apply_manifest()
            asyncio.run(_report(plane, sizes, Path(place)))
        finally:
            plane.stop()


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m tools.scaling.kubernetes_fleet",
        description="Measure what a fleet of nodes asks of the API server of Kubernetes.",
        epilog="example: python -m tools.scaling.kubernetes_fleet 10 50",
    )
    parser.add_argument("sizes", nargs="*", type=int, default=SIZES, metavar="NODES", help="sizes of the fleet")
    sizes = sorted(set(parser.parse_args(arguments).sizes))
    if sizes[0] < 2:
        parser.error("a fleet has at least 2 nodes")
    try:
        run(sizes)
    except NoKubernetes as missing:
        print(f"fleet: the Kubernetes store is left out: {missing}")
    except (EnforcerError, EtcdError, FileNotFoundError, TooLate) as error:
        print(f"fleet: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("fleet: interrupted; everything has ended", file=sys.stderr)
        return 130
    return 0


if __name__ == "__main__":
    os.umask(0o077)
    sys.exit(main())
