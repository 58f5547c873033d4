# SPDX-License-Identifier: GPL-2.0-or-later
"""Counts the Python calls of queries by the volumes of one LUN, and of the daemon's start by its exports.

It also counts the rounds of a small and a large site.

python -m tools.scaling.growth [SIZE ...]
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import sys
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, NamedTuple, cast
from unittest import mock

from enforcer import settings
from enforcer.cli.main import main
from enforcer.daemon.assembly import assemble
from enforcer.daemon.base.tasks import DaemonTasks
from enforcer.daemon.reconcile.reconcile import Reconciler
from enforcer.daemon.standby.readiness import StandbyReadiness
from enforcer.daemon.wiring.core import StartOptions
from enforcer.kernel.abi import GuardState
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, Granted
from tools.lab.servers.etcd import EtcdServer
from tools.rig import many_luns
from tools.rig.disks import Disks
from tools.rig.gate import AskingGate
from tools.rig.group import map_of, place_of
from tools.scaling import daemon
from tools.scaling.first_uses import (
    Work,
    _calls_counted,
    _CountingLoop,
    _machine,
    device,
    stand_in_for_keeper,
    whole_daemon,
)
from tools.scaling.joining import WITHIN_S, etcd_peer, join

QUERIES: Final = ("who", "who {lun}", "who vg:* --json", "who --cluster", "metrics", "status", "top --file {log}")
SITES: Final = ((2, 5), (16, 300))  # nodes and LUNs
_RUNS: Final = 4  # of each query


class Calls(NamedTuple):
    """The Python calls for one query."""

    daemon: int
    command: int


def queries(url: str, where: Path, volumes: int) -> dict[str, Calls]:
    """Count each query on a node that holds so many volumes of a LUN. Another node holds as many."""
    # After some seconds, the check of a standby reports the made-up peer. Only a slow run would count that finding.
    with (
        asyncio.Runner(loop_factory=_CountingLoop) as runner,
        mock.patch.object(StandbyReadiness, "on_leases", autospec=True),
    ):
        return runner.run(_queries(url, where, volumes))


async def _queries(url: str, where: Path, volumes: int) -> dict[str, Calls]:
    loop = cast(_CountingLoop, asyncio.get_running_loop())
    names = {"lun": place_of(0)[0].lun, "log": where / "empty.jsonl"}
    with loop.counting_requests():
        async with whole_daemon(url, where, volumes, volumes) as gate:
            (where / "empty.jsonl").touch()
            for number in range(volumes):
                await gate.open(map_of(number))
            found = {}
            for query in QUERIES:
                words = [*query.format_map(names).split(), "--socket", str(where / "run/control.sock")]
                # Other work can only add calls: the imports of the first run, and what is due by the boot clock,
                # such as a save of the cluster's revision.
                with loop.stopped():
                    runs = [await _counted(words) for _ in range(_RUNS)]
                found[query] = Calls(min(each.daemon for each in runs), min(each.command for each in runs))
            return found


async def _counted(words: list[str]) -> Calls:
    own = Work()

    def run() -> None:
        with contextlib.redirect_stdout(io.StringIO()) as out, _calls_counted(own):
            main(words)
        assert out.getvalue(), f"{words} has printed nothing"

    work = await cast(_CountingLoop, asyncio.get_running_loop()).work_for(asyncio.to_thread(run))
    return Calls(work.calls, own.calls)


def start_with_exports(where: Path, exports: int) -> int:
    """Count a first start on a node whose LUNs LIO exports, until each has a lease."""
    machine = many_luns.make(where / "root", exports, mounted=0)
    for dev in many_luns.numbers(exports):
        place = f"sys/kernel/config/target/core/iblock_{dev.minor}/lun"
        machine.write(f"{place}/info", f"Status: ACTIVATED\n        Major: {dev.major} Minor: {dev.minor}\n")
        machine.write(f"{place}/enable", "1\n")
    for each in ("run", "state", "log", "policy.d"):
        (where / each).mkdir()
    (where / "policy.d/50-san.toml").write_text(daemon.POLICY)
    (where / "enforcer.toml").write_text(daemon.SETTINGS.format(where=where))
    with asyncio.Runner(loop_factory=_CountingLoop) as runner:
        return runner.run(_start(where, exports))


async def _start(where: Path, exports: int) -> int:
    gate, root = AskingGate(), where / "root"
    start = StartOptions(settings.load(where / "enforcer.toml"), pinned=False, root=root, disks=Disks(root))
    async with contextlib.AsyncExitStack() as stack:

        async def until_leased() -> None:
            await assemble(start, gate.in_force(), DaemonTasks(), stack)
            for dev in many_luns.numbers(exports):
                await gate.until(dev, GuardState.LIVE)

        return (await cast(_CountingLoop, asyncio.get_running_loop()).work_for(until_leased())).calls


def rounds(url: str, where: Path, nodes: int, luns: int) -> dict[str, Work]:
    """Count rounds on one of so many nodes. All see the LUNs, and this one holds half of them."""
    for each in ("run", "state", "log", "policy.d"):
        (where / each).mkdir(parents=True)
    with (
        asyncio.Runner(loop_factory=_CountingLoop) as runner,
        mock.patch.object(Reconciler, "run", autospec=True) as run,
    ):
        return runner.run(_rounds(url, where, nodes, luns, lambda: run.call_args.args[0].run_once()))


async def _rounds(url: str, where: Path, nodes: int, luns: int, once: Callable[[], Awaitable[None]]) -> dict[str, Work]:
    loop, gate = cast(_CountingLoop, asyncio.get_running_loop()), AskingGate()
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(loop.counting_requests())
        joined = await join(url, where, stack)
        stand_in_for_keeper(gate, where)
        start = _machine(where, joined, Disks(where / "root"), luns, luns=True)
        await assemble(start, gate.in_force(), DaemonTasks(), stack)
        mine = next(each for each in await joined.other.nodes() if each.holder.node == "node-1")
        peers = [joined.other, *[await etcd_peer(joined, number, stack) for number in range(3, nodes + 1)]]
        for peer in peers:
            await peer.publish(frozenset(mine.luns), mine.policy_digest)

        async def take(number: int) -> None:
            claims = frozenset({Claim(ResourceId(many_luns.name(number)))})
            assert isinstance(await peers[number % len(peers)].acquire(claims, {}, budget_s=WITHIN_S), Granted)

        for number in range(luns - 1):
            await (gate.open(device(number, luns=True)) if number < luns // 2 else take(number))
        with loop.stopped():
            for _ in range(3):
                await once()
            found = {"an idle round": await loop.work_for(once())}
            await take(luns - 1)
            found["a round after another node's grant"] = await loop.work_for(once())
            await peers[0].publish(frozenset({*mine.luns, many_luns.name(luns)}), mine.policy_digest)
            found["a round after another node's new LUN"] = await loop.work_for(once())
        return found


def _print_all(sizes: list[int]) -> None:
    with tempfile.TemporaryDirectory(prefix="enforcer-") as place, contextlib.ExitStack() as stack:
        etcd = EtcdServer(Path(place))
        stack.callback(etcd.stop)
        etcd.start()
        for nodes, luns in SITES:
            for what, work in rounds(etcd.url, Path(place, f"site-{nodes}"), nodes, luns).items():
                print(f"{nodes} nodes, {luns} LUNs, {what}: {work.calls:,}, {work.requests} requests", flush=True)
        for size in sizes:
            for query, calls in queries(etcd.url, Path(place, f"volumes-{size}"), size).items():
                print(f"2 x {size} volumes, {query}: daemon {calls.daemon:,}, command {calls.command:,}")
            print(f"{size} exports, start: {start_with_exports(Path(place, f'exports-{size}'), size):,}", flush=True)


if __name__ == "__main__":
    _print_all([*map(int, sys.argv[1:])] or [50, 400])
