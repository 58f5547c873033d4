# SPDX-License-Identifier: GPL-2.0-or-later
"""The whole daemon on a machine with many LUNs, with its real store for one node, and without a kernel.

Every LUN is mounted and leased, and was so before this daemon began: the busiest that a node can be. Who waits at the
gate waits for the daemon's loop, so the longest step of that loop is measured, too.
"""

from __future__ import annotations

import asyncio
import json
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from enforcer import settings
from enforcer.daemon.assembly import DaemonParts, assemble
from enforcer.daemon.base.tasks import DaemonTasks
from enforcer.daemon.base.workers import WorkerPool
from enforcer.daemon.service import freeze_allocations
from enforcer.daemon.wiring.core import StartOptions
from enforcer.kernel import abi
from enforcer.kernel.abi import GuardState
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, Granted
from enforcer.node.identity import holder
from enforcer.stores.sqlite import SqliteStore
from tools.rig import many_luns
from tools.rig.disks import Disks
from tools.rig.gate import FakeGate
from tools.scaling.curve import Curve

SIZES = (100, 300, 1000, 3000)
RUNS = 3
ROUNDS_S = 6.2  # two rounds of the reconciler
SETTLE_S = 15.0
SETTINGS = """
[node]
name = "node-1"
[daemon]
group = "no-such-group"
[paths]
run_dir = "{where}/run"
state_dir = "{where}/state"
log_dir = "{where}/log"
policy_dirs = ["{where}/policy.d"]
"""
POLICY = """
[[rule]]
id = "san"
on = ["mount", "swap", "write-open", "dm-load"]
match = { device = "wwn-*" }
mode = "enforce"
multi_attached = false
"""


@dataclass
class Phase:
    """What one piece of work cost."""

    what: str
    cpu_s: float = 0.0
    step_s: float = 0.0  # CPU time of the loop's longest step: nobody else had a turn meanwhile


class Watch:
    """Measures phases on the running loop. ``total`` and ``here``: CPU time of this process, and of this thread.

    Tests count calls of functions in their place.
    """

    def __init__(
        self, total: Callable[[], float] = time.process_time, here: Callable[[], float] = time.thread_time
    ) -> None:
        self.phases: list[Phase] = []
        self._total, self._longest_s = total, 0.0
        self._each_second = 0.0  # what the daemon does all the time: taken off what is measured after that
        loop: Any = asyncio.get_running_loop()
        turn = loop._run_once  # of BaseEventLoop: all that is ready, and then a look for more

        def timed() -> None:
            before = here()
            turn()
            self._longest_s = max(self._longest_s, here() - before)

        loop._run_once = timed

    @asynccontextmanager
    async def phase(self, what: str) -> AsyncIterator[None]:
        """All that is done within."""
        self._longest_s, before, began = 0.0, self._total(), time.monotonic()
        yield
        await asyncio.sleep(0)
        spent = self._total() - before - self._each_second * (time.monotonic() - began)
        self.phases.append(Phase(what, spent, self._longest_s))

    async def idle(self) -> None:
        """Nothing happens for a while."""
        async with self.phase(f"{ROUNDS_S:g} s in which nothing happens"):
            await asyncio.sleep(ROUNDS_S)
        self._each_second = self.phases[-1].cpu_s / ROUNDS_S


async def measured(luns: int, where: Path, watch: Watch, settle_s: float = SETTLE_S) -> list[Phase]:
    """One daemon with so many mounted LUNs, from its start to its end.

    ``settle_s``: how long it takes until what follows a start is over.
    """
    many_luns.make(where / "root", luns, mounted=luns)
    for each in ("run", "state", "log", "policy.d"):
        (where / each).mkdir()
    (where / "policy.d/50-san.toml").write_text(POLICY)
    (where / "enforcer.toml").write_text(SETTINGS.format(where=where))
    await _lease_all(luns, where)
    gate = FakeGate()
    for dev in many_luns.numbers(luns):
        gate.tables.ledger.put(dev.to_kernel(), abi.LedgerEntry(uses=1))
        gate.tables.supers.put(dev.to_kernel() << 32, abi.Super(dev=dev.to_kernel(), since_ns=1))
    asyncio.get_running_loop().set_default_executor(WorkerPool())
    start = StartOptions(
        settings.load(where / "enforcer.toml"),
        pinned=False,
        root=where / "root",
        disks=Disks(where / "root"),
    )
    async with AsyncExitStack() as stack:
        async with watch.phase("a restart: everything is leased again"):
            with freeze_allocations():
                parts = await assemble(start, gate.in_force(), DaemonTasks(), stack)
            while not all(_live(gate, dev.to_kernel()) for dev in many_luns.numbers(luns)):  # noqa: ASYNC110, none tells
                await asyncio.sleep(0.05)
        await asyncio.sleep(settle_s)
        await _work(parts, watch, where)
    return watch.phases


async def _work(parts: DaemonParts, watch: Watch, where: Path) -> None:
    await watch.idle()
    async with watch.phase("enforcer who"):
        await _ask(where, "who")
    async with watch.phase("a reload of the policy"):
        await parts.reload.reload()
    async with watch.phase("a rescan: every disk has changed"):
        await parts.devices.scanner.scan_all()


def _live(gate: FakeGate, dev: int) -> bool:
    entry = gate.tables.guard.get(dev)
    return entry is not None and entry.state == GuardState.LIVE


async def _lease_all(luns: int, where: Path) -> None:
    """As an earlier daemon of this boot has left it."""
    store = SqliteStore(holder("node-1", where / "run"), where / "state/leases.sqlite")
    await store.open()
    for number in range(luns):
        granted = await store.acquire(frozenset({Claim(ResourceId(many_luns.name(number)))}), {}, budget_s=60)
        assert isinstance(granted, Granted), granted
    await store.close()


async def _ask(where: Path, verb: str) -> None:
    reader, writer = await asyncio.open_unix_connection(str(where / "run/control.sock"), limit=1 << 30)
    writer.write(json.dumps({"verb": verb}).encode() + b"\n")
    await reader.readline()
    writer.close()


def run(luns: int) -> list[Phase]:
    """What each phase cost with so many LUNs."""

    async def here(place: Path) -> list[Phase]:
        return await measured(luns, place, Watch())

    with tempfile.TemporaryDirectory(prefix="enforcer-scaling-") as place:
        return asyncio.run(here(Path(place)))


def curves(sizes: tuple[int, ...] = SIZES) -> Iterator[Curve]:
    """One for each phase, and one for how long somebody may have to wait for the loop.

    The sizes take turns, and the median of ``RUNS`` counts: the speed of a shared machine changes within seconds.
    """
    runs = [{luns: run(luns) for luns in sizes} for _ in range(RUNS)]
    taken = {
        luns: [
            Phase(same[0].what, median(each.cpu_s for each in same), median(each.step_s for each in same))
            for same in zip(*(one[luns] for one in runs), strict=True)
        ]
        for luns in sizes
    }
    for number, phase in enumerate(taken[sizes[0]]):
        yield Curve(phase.what, "mounted LUNs", tuple((luns, taken[luns][number].cpu_s) for luns in sizes))
    longest = tuple((luns, max(phase.step_s for phase in taken[luns])) for luns in sizes)
    yield Curve("the longest step of the daemon's loop", "mounted LUNs", longest)


if __name__ == "__main__":
    import sys

    for size in map(int, sys.argv[1:] or SIZES):
        print(f"{size} mounted LUNs")
        for each in run(size):
            print(f"  {each.what:<42}CPU {each.cpu_s:7.3f} s   longest step {each.step_s * 1e3:7.1f} ms")
