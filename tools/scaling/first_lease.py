# SPDX-License-Identifier: GPL-2.0-or-later
"""What a node waits for before the first use of a LUN: the daemon's own way to a lease, against a real etcd.

It takes two calls to etcd. Beside them the same run makes two bare ones, so the ratio says what the daemon adds. The
disks are empty and answer at once.
"""

from __future__ import annotations

import asyncio
import time
from statistics import median

from enforcer.model.lease import Granted
from tools.bench.figures import Figure, interval
from tools.rig import many_luns
from tools.scaling.fleet import LUNS, box, two_calls_s
from tools.scaling.fleet_node import WITHIN_S, Member, Site, daemon_of


def figure() -> Figure:
    """One lease for each LUN of a made-up node. Raises OSError, EtcdError."""
    with box() as (server, place):
        taken = asyncio.run(_leases(Site(tuple(member.url for member in server.members), "first-lease", place)))
    ours, bare = (median(side) * 1e3 for side in zip(*taken, strict=True))
    return Figure(
        "first lease of a LUN on etcd, until it may be used",
        ours,
        "ms",
        "its two calls to etcd, bare",
        bare,
        f"median of {LUNS} leases, each beside two bare calls",
        interval([lease_s / bare_s for lease_s, bare_s in taken]),
    )


async def _leases(site: Site) -> list[tuple[float, float]]:
    """(seconds for a lease, seconds for two bare calls), in turns."""
    member = Member(site, "node-0001")
    await member.join(frozenset(many_luns.name(number) for number in range(LUNS)))
    daemon, taken = daemon_of(member, site), []
    await daemon.reconciler.once()
    for request, dev in enumerate(many_luns.numbers(LUNS), 1):
        bare_s, began = await two_calls_s(member, site), time.perf_counter()
        device = daemon.devices.known[dev].device
        granted = await daemon.leases.acquire(device, request, {}, budget_s=WITHIN_S)
        assert isinstance(granted, Granted), granted
        taken.append((time.perf_counter() - began, bare_s))
    await member.client.close()
    return taken
