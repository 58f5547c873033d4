# SPDX-License-Identifier: GPL-2.0-or-later
"""The part ``native`` of the bench: the daemon's work on this machine's own CPU, with real stores.

The daemon is that of :mod:`tools.scaling.first_uses`, whose kernel and disks are made up. So the times leave out the
upcall and the commands to a disk.
"""

from __future__ import annotations

import asyncio
import errno
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import median

from enforcer.daemon.base.loop import DaemonLoop
from enforcer.model.disks.resource import DevNum
from tools.bench.figures import Figure
from tools.lab.servers.etcd import EtcdServer
from tools.rig.gate import AskingGate
from tools.rig.group import map_of
from tools.scaling import first_uses
from tools.scaling.meter import Cost, Meter

_MOUNTS = 25
_AFTER_S = 0.02  # the daemon writes its record after the answer
_TO_THE_FIRST = 1.2


def measure(count: int) -> list[Figure]:
    """Count the calls for the last of ``count`` first uses, and take the CPU times. Raises OSError, EtcdError."""
    growth = []
    for setup, first, last in first_uses.on_each_store(count):
        what = f"first use number {count} ({setup})"
        source = (
            f"Python calls of the daemon; {last.requests} requests of {last.bytes / 1000:.0f} kB in all, "
            f"and for the first {first.requests} of {first.bytes / 1000:.0f} kB"
        )
        growth.append(Figure(what, last.calls, "calls", "the first", first.calls, source, None, _TO_THE_FIRST))
    return [*growth, *cpu_times()]


def cpu_times(mounts: int = _MOUNTS) -> list[Figure]:
    """Take the CPU time for a first mount and for a refusal. Raises OSError, EtcdError."""
    with tempfile.TemporaryDirectory(prefix="enforcer-native-") as place:
        server = EtcdServer(Path(place), election_ms=200)
        try:
            server.start()
            with asyncio.Runner(loop_factory=DaemonLoop) as runner:
                return runner.run(_cpu_times(server, Path(place), mounts))
        finally:
            server.stop()


async def _cpu_times(server: EtcdServer, where: Path, mounts: int) -> list[Figure]:
    meter = Meter(member.process for member in server.members)
    firsts: list[Cost] = []
    refusals: list[Cost] = []
    async with first_uses.whole_daemon(server.url, where, mounts, elsewhere=mounts) as gate:
        for free in range(mounts):
            firsts.append(await meter.cost("a first mount", 1, (), partial(_mount, gate, map_of(free), 0)))
            await gate.close(map_of(free))
            held = map_of(mounts + free)
            refusals.append(await meter.cost("a refusal", 1, (), partial(_mount, gate, held, errno.EBUSY)))
    return [_figure(firsts), _figure(refusals)]


async def _mount(gate: AskingGate, dev: DevNum, expected: int) -> None:
    # Each refusal is of another process, because one process waits only once for a holder that may be letting go.
    found = await gate.mount(dev, tgid=dev.to_kernel() if expected else 0)
    assert found == expected, f"the mount of {dev} has ended with errno {found} instead of {expected}"
    await asyncio.sleep(_AFTER_S)


def _figure(costs: Sequence[Cost]) -> Figure:
    daemon_ms = median(cost.node_s for cost in costs) * 1e3
    etcd_ms = median(cost.server_s for cost in costs) * 1e3
    source = f"median of {len(costs)} volumes, with all threads of the daemon"
    return Figure(f"CPU time of enforcerd for {costs[0].what}", daemon_ms, "ms", "that of etcd", etcd_ms, source)
