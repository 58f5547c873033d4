# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the daemons of a node that have ended although the lab did not ask for it.

Each start script notes its pid, so a daemon is found even if it began and ended between two checks.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable

from tools.lab.machines.vm import Node

STARTS = "/run/starts"  # a line for each start in this boot: the program, and its pid
_SECOND = re.compile(r"another \S+ is running")


class Restarts:
    """Compares the ends of enforcerd, keeper and revoker with those that were asked for."""

    def __init__(self) -> None:
        self.problems: list[str] = []
        self._explained = Counter[tuple[str, str]]()  # by boot and program: ends that were asked for, or reported
        self._stopped = set[tuple[str, str]]()

    def expect(self, node: Node, program: str) -> None:
        """Note that the lab ends this program once."""
        self._explained[node.boot_id, program] += 1

    def allow(self, node: Node, program: str) -> None:
        """Note that the lab stops this program, so the keeper may replace it once before the next check."""
        self._stopped.add((node.boot_id, program))

    def check(self, nodes: Iterable[Node], when: str) -> None:
        """Add a problem for each program with an end that nobody asked for. Raises LostVM."""
        for node in (node for node in nodes if node.alive):
            for program, ends in _ends(node).items():
                key = node.boot_id, program
                new = max(0, ends - self._explained[key])
                self._explained[key] += new
                if (unasked := new - (key in self._stopped)) > 0:
                    said = " | ".join(_text(node, "/run/keeper.log").splitlines()[-2:])
                    self.problems.append(
                        f"{program} of {node.name} ended unasked during {when} ({unasked}x); the keeper said: {said}"
                    )
            self._stopped = {key for key in self._stopped if key[0] != node.boot_id}


def _ends(node: Node) -> Counter[str]:
    """Count the ends of each program. A second instance that finds the first one at work has replaced nothing."""
    started = (line.split() for line in _text(node, STARTS).splitlines())
    ends = Counter(program for program, pid in started if not _runs(node, pid))
    return ends - Counter({program: len(_SECOND.findall(_text(node, f"/run/{program}.log"))) for program in ends})


def _runs(node: Node, pid: str) -> bool:
    state = _text(node, f"/proc/{pid}/stat").rpartition(") ")[2][:1]
    return state not in ("", "Z", "X")


def _text(node: Node, path: str) -> str:
    """Read a file without a new process, which would take long on a busy node. It is empty if it is not there."""
    return str(node.ask({"texts": path}, 60)["texts"].get(path, ""))
