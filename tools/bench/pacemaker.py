# SPDX-License-Identifier: GPL-2.0-or-later
"""Measures what the gate adds to a move and to a failover of LVM-activate and Filesystem under Pacemaker."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from statistics import median
from typing import NamedTuple

from tools.bench.figures import Figure
from tools.lab.ha import manual
from tools.lab.ha.guides import GUIDES
from tools.lab.ha.site import Site, host
from tools.lab.ha.site import site as new_site
from tools.lab.ha.steps import Steps

# For a move and for a failover. sqlite may take 1.1 times what version 0.5.0 took. Nothing undoes sanlock's set-up.
_AIMS = {"sqlite": (1.72, 1.28), "etcd": (1.2, 1.2), "sanlock": (1.5, 1.5)}
STORES = tuple(_AIMS)
_RUNS = 3
_EVENTS = {"planned move": "the command", "failover": "the end of the fencing"}

# Otherwise some failovers would start the fence device too, which takes seconds.
_FENCE_DEVICE_AWAY = "crm_resource -Q -r power --clear; crm_resource -Q -r power --ban --node {}"


class Time(NamedTuple):
    """The seconds until the first write, and those that the starting node's callers have waited for verdicts."""

    whole_s: float
    verdicts_s: float


def _timed(site: Site, event: Callable[[], float]) -> Time:
    (standby,) = (node for node in site.nodes if node not in site.active())
    known = len(site.records(standby))
    whole_s = event()
    waits_us = (each["latency_us"]["total"] for each in site.records(standby)[known:] if "latency_us" in each)
    return Time(whole_s, sum(waits_us) / 1e6)


def _times(site: Site, steps: Steps, column: str) -> Sequence[Time]:
    """Return the medians of a move and of a failover. A node is off afterwards."""
    runs = []
    for run in range(_RUNS):
        if run:
            steps.boot()
        (active,) = site.active()
        site.sh(active, _FENCE_DEVICE_AWAY.format(host(active)))
        steps.move()  # after a boot, the emulator first translates the code
        runs.append((_timed(site, steps.move), _timed(site, steps.lose_power)))
        for event, (whole_s, verdicts_s) in zip(_EVENTS, runs[-1], strict=True):
            print(f"{event}, {column}: {whole_s:.1f} s, verdicts {verdicts_s:.1f} s", flush=True)
    return [Time(*map(median, zip(*times, strict=True))) for times in zip(*runs, strict=True)]


def measure(kernel: str, stores: Collection[str] = STORES) -> Iterator[Figure]:
    """Use the same machines without the gate, and then with each store. Raises what a failed step does."""
    with new_site(kernel) as site:
        site.build(GUIDES["system_id"])
        steps = Steps(site)
        plain = _times(site, steps, "without the gate")
        for number, store in enumerate(each for each in STORES if each in stores):
            steps.boot()
            if number:
                manual.begin_anew(site)
                site.build(site.guide)
                steps = Steps(site)
            elif site.active() != site.nodes[:1]:
                steps.move()  # the manual begins with the service on the first node
            manual.install(site)
            manual.enforce(site, store)
            for event, ours, theirs, aim in zip(_EVENTS, _times(site, steps, store), plain, _AIMS[store], strict=True):
                what, source = f"{event}, {store}", f"from {_EVENTS[event]} to the first write; median of {_RUNS}"
                yield Figure(what, ours.whole_s, "s", "without the gate", theirs.whole_s, source, target=aim)
                source = f"their sum in the audit log of the node that starts; median of {_RUNS}"
                yield Figure(f"{what}: its verdicts", ours.verdicts_s, "s", "all of it", ours.whole_s, source)
