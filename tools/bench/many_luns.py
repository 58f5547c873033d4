# SPDX-License-Identifier: GPL-2.0-or-later
"""How much longer a node takes to mount twelve LUNs of a dead node than one."""

from __future__ import annotations

import itertools
import time
from collections import defaultdict
from collections.abc import Callable
from statistics import median

from tools.bench.figures import Figure
from tools.lab.ends import GATE_DOWN
from tools.lab.san.many_luns import LUNS, ManyLuns

_WAYS = {True: "by reservation", False: "without the gate"}


def measure(san: ManyLuns, runs: int, say: Callable[[str], None]) -> list[Figure]:
    """Take the figures of a SAN that has just started. Raises CommandFailed if a mount fails, and TooLate."""
    took = defaultdict[tuple[bool, int], list[float]](list)
    for run, gated, count in itertools.product(range(runs), _WAYS, (1, LUNS)):  # in turns, so a slow minute hits all
        if took:
            san.anew()
        took[gated, count].append(_run(san, count, gated=gated))
        say(f"run {run + 1}, {count} of {LUNS} LUNs {_WAYS[gated]}: {took[gated, count][-1]:.1f} s")
    source = f"from the start of the mounts to the end of the last; median of {runs}"
    return [
        Figure(f"{LUNS} LUNs of a dead node, {way}", median(took[on, LUNS]), "s", "one", median(took[on, 1]), source)
        for on, way in _WAYS.items()
    ]


def _run(san: ManyLuns, count: int, *, gated: bool) -> float:
    """Pull the plug once. The wait for the end of the session is left out, because it is the same for any count."""
    stacks = san.stacks[:count]
    san.let_callers_wait()
    for node in () if gated else san.nodes:
        node.run(GATE_DOWN, check=True)
    san.hold(stacks)
    san.nodes[0].kill()
    if gated:
        san.wait_preemptible(stacks)
    began_s = time.monotonic()
    san.mount_together(stacks)
    took_s = time.monotonic() - began_s
    san.check_synced(stacks)
    return took_s
