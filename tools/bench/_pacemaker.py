# SPDX-License-Identifier: GPL-2.0-or-later
"""Measures what the gate adds to a move and to a failover of LVM-activate and Filesystem under Pacemaker."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import mean

from tools.bench.figures import Figure
from tools.lab.ha import manual
from tools.lab.ha.guides import GUIDES
from tools.lab.ha.site import site as new_site
from tools.lab.ha.steps import Steps

_AIM = 1.2
_MOVES = 4
_STORES = ("sqlite", "etcd", "sanlock")
_WITHOUT = "without the gate"


def _times(steps: Steps) -> tuple[float, float]:
    """Return the seconds of a move and of a failover. A node is off afterwards."""
    steps.move_and_back()  # the emulator first translates the code
    moves = [steps.move() for _ in range(_MOVES)]
    failover_s = steps.lose_power()
    print(f"moves: {', '.join(f'{each:.1f}' for each in moves)} s; failover: {failover_s:.1f} s", flush=True)
    return mean(moves), failover_s


def measure(kernel: str) -> Iterator[Figure]:
    """Use the same machines without the gate, and then with each store. Raises what a failed step does."""
    with new_site(kernel) as site:
        site.build(GUIDES["system_id"])
        steps = Steps(site)
        plain_move_s, plain_failover_s = _times(steps)
        for store in _STORES:
            steps.boot()
            if store != _STORES[0]:
                manual.begin_anew(site)
                site.build(site.guide)
                steps = Steps(site)
            else:
                steps.move()  # the manual begins with the service on the first node
            manual.install(site)
            manual.enforce(site, store)
            move_s, failover_s = _times(steps)
            source = f"from the command to the first write; mean of {_MOVES}"
            yield Figure(f"planned move, {store}", move_s, "s", _WITHOUT, plain_move_s, source, target=_AIM)
            source, aim = "from the end of the fencing to the first write", _AIM if store == "sqlite" else None
            yield Figure(f"failover, {store}", failover_s, "s", _WITHOUT, plain_failover_s, source, target=aim)
