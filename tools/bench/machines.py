# SPDX-License-Identifier: GPL-2.0-or-later
"""The parts of ``make bench`` that need virtual machines: which lab each gets, and in which order they run."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager

from tools.bench import figures, floor, many_luns, path_length, peer, reserved
from tools.bench.figures import Figure
from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node
from tools.lab.san.many_luns import ManyLuns
from tools.lab.san.reserved import ReservedSan
from tools.scaling import volumes

ON_PAIR = (*floor.PARTS, "mount", "memory", "tmpfs", "start", "idle")
PARTS = (*ON_PAIR, "instructions", "volumes", "peer", "takeover", "luns")
MANY, SOME = 500, 100  # volumes in a group


def _say(text: str) -> None:
    print(f"  {text}", flush=True)


class Run:
    """One lab after the other. ``count``: volumes in each group, if not the usual numbers."""

    def __init__(
        self,
        series: str,
        parts: Collection[str],
        count: int | None,
        rounds: int,
        *,
        with_floor: bool,
        plugs: int = reserved.RUNS,
    ) -> None:
        self._series, self._parts, self._count, self._rounds = series, parts, count, rounds
        self._with_floor, self._plugs = with_floor, plugs
        self._machine: dict[str, str] = {}

    def measure(self) -> dict[str, object]:
        """Measure, and draw a table after each lab; for the line of JSON. Raises LostVM, CommandFailed, NotAsTold."""
        from rich.console import Console

        labs: list[tuple[Sequence[str], Callable[[], list[Figure]]]] = [
            (ON_PAIR, self._on_pair),
            (["instructions"], lambda: path_length.measure(self._series).figures()),
            (["volumes"], self._volumes),
            (["peer"], self._peer),
            (["takeover"], self._takeover),
            (["luns"], self._luns),
        ]
        found: list[Figure] = []
        for parts, take in labs:
            if any(part in self._parts for part in parts):
                taken = take()
                print()
                Console().print(figures.table(taken, self._title()))
                found += taken
        return {**self._machine, "figures": figures.as_json(found)}

    def _title(self) -> str:
        emulated = self._machine.get("accel", "tcg").startswith("tcg")
        caution = ", CPUs emulated: only the ratios mean something" if emulated else ""
        return f"Linux {self._machine.get('kernel', self._series)}{caution}"

    @contextmanager
    def _lab(self, cluster: Cluster) -> Iterator[Cluster]:
        print(f"\n{len(cluster.nodes)} virtual machines with Debian's kernel {self._series} boot", flush=True)
        with cluster:
            self._machine = {"kernel": cluster.lab.kernel.version, "accel": cluster.nodes[0].accel}
            yield cluster

    def _on_pair(self) -> list[Figure]:
        with self._lab(Cluster(self._series)) as cluster:
            two = cluster.nodes[1]
            steps: dict[str, Callable[[], list[Figure]]] = {
                "verdict": lambda: figures.verdict(two),
                "mount": lambda: figures.first_mount(cluster, two),
                "refusal": lambda: [refusal := figures.refusal(cluster), refusal.turned()],
                "memory": lambda: figures.memory(cluster),
                "tmpfs": lambda: [figures.tmpfs(cluster).cost],
                "start": lambda: self._start(cluster, two),
                "idle": lambda: volumes.idle(cluster, self._count or SOME),  # the last: it changes the policy
            }
            figures.bring(cluster)
            for node in cluster.nodes:
                figures.settle(node)

            def take(parts: Sequence[str]) -> dict[str, list[Figure]]:
                taken = {}
                for part in (part for part in parts if part in self._parts):
                    _say(part)
                    taken[part] = steps[part]()
                return taken

            taken = take(floor.PARTS)
            if self._with_floor and taken:  # at once, while the host is as busy as it was
                _say(floor.NAME)
                taken[floor.NAME] = floor.beside(cluster, {part: found[0] for part, found in taken.items()})
            taken |= take(ON_PAIR[len(floor.PARTS) :])
        return [figure for found in taken.values() for figure in found]

    def _start(self, cluster: Cluster, node: Node) -> list[Figure]:
        alone, together = figures.start_times(cluster, node), figures.start_together(cluster, node)
        return [*alone, together, *([floor.start(cluster, node)] if self._with_floor else [])]

    def _volumes(self) -> list[Figure]:
        count, rounds = self._count or MANY, self._rounds
        with self._lab(Cluster(self._series, nodes=3, members=1, save=False)) as cluster:
            group = volumes.furnished(cluster)
            _say(f"{count} volumes with the gate")
            ours = volumes.measure(group, count, rounds)
            floors: list[Figure] = []
            if self._with_floor:
                _say(f"with {floor.NAME}")
                with floor.in_place(cluster):
                    floors = volumes.beside(ours, count, rounds, floor.NAME, volumes.measure(group, count, rounds))
            _say("without the gate")
            for node in cluster.nodes:
                figures.all_down(node)
            bare = volumes.measure(group, count, rounds)
        return [*volumes.beside(ours, count, rounds, "without the gate", bare), *floors]

    def _peer(self) -> list[Figure]:
        count, shared = self._count or SOME, peer.disk()
        with self._lab(Cluster(self._series, disks=[shared], save=False)) as cluster:
            _say(f"{count} volumes with the gate, and with {peer.NAME}")
            return peer.measure(cluster, shared, count, self._rounds)

    def _takeover(self) -> list[Figure]:
        san = ReservedSan(self._series, ttl_s=reserved.USUAL_TTL_S)
        with self._lab(san):
            usual = reserved.usual(san, self._plugs, _say)
        return [*usual, *reserved.shortest(self._series, self._plugs, _say)]

    def _luns(self) -> list[Figure]:
        san = ManyLuns(self._series)
        with self._lab(san):
            return many_luns.measure(san, self._plugs, _say)
