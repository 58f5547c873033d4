# SPDX-License-Identifier: GPL-2.0-or-later
"""Daemon and keeper of one node, on a gate that is no kernel's: ``whole_node.py PLACE SANLOCK_SOCKET``.

It reads one JSON list a line, a question and its arguments, and prints the answer.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import sys
from dataclasses import replace
from pathlib import Path

import enforcer
from enforcer import settings
from enforcer.cli import main as cli
from enforcer.daemon.control import server
from enforcer.daemon.reconcile import reconcile
from enforcer.daemon.service import Service
from enforcer.daemon.wiring.core import StartOptions
from enforcer.keeper import duties
from enforcer.kernel import abi
from enforcer.node import identity, single_instance
from enforcer.node.machine import Machine
from enforcer.stores.etcd import joining
from enforcer.stores.kubernetes import snapshots
from enforcer.stores.kubernetes.nodes import readiness
from enforcer.stores.sanlock import client
from tools.rig import many_luns
from tools.rig.deadlines import Deadlines
from tools.rig.disks import Disks
from tools.rig.gate import AskingGate

ROUND_S = 0.3
WATCH_GATE = duties.Keeper._watch_gate


class WholeNode:
    def __init__(self, place: Path) -> None:
        self._place = place
        self._settings = settings.load(place / "enforcer.toml")
        self._gate = AskingGate()
        self._gate.tables.deadline = Deadlines(place / "run")
        root = place / "root"
        self._service = Service(
            StartOptions(self._settings, root=root, disks=Disks(root)), self._gate.in_force(), ready=lambda: None
        )
        self._keeper = asyncio.create_task(duties.Keeper(self._settings).run())
        self._daemon = asyncio.create_task(self._service.run())

    async def mount(self) -> int:
        """The errno, or 0."""
        return await self._gate.mount(many_luns.numbers(1)[0])

    async def umount(self) -> None:
        await self._gate.close(many_luns.numbers(1)[0])

    async def end_use(self) -> None:
        """Unmount a disk that is not guarded any more, so that its entry never becomes free."""
        dev = many_luns.numbers(1)[0]
        self._gate.tables.ledger.put(dev.to_kernel(), abi.LedgerEntry())
        self._gate.tell(abi.EventKind.USE_END, dev)

    async def typed(self, *words: str) -> str:
        """Run this version's command."""
        with contextlib.redirect_stdout(io.StringIO()) as said:
            await asyncio.to_thread(cli.main, ["--socket", str(self._place / "run/control.sock"), *words])
        return said.getvalue()

    async def stop(self) -> None:
        """End the daemon. The keeper goes on."""
        self._service.stop()
        await self._daemon

    async def detach(self) -> str:
        from enforcer.daemon.offline.detached import notify_peers

        return await asyncio.to_thread(notify_peers, self._settings)

    async def let_keeper_tell(self) -> None:
        """Leave the mark of a detach, and run the keeper's helper in this process, which has the node's boot id."""
        from enforcer.daemon._gate_gone import publish
        from enforcer.keeper import gate_report

        (self._place / "run/detached").touch()
        gate_report.run_helper = publish
        self._report = asyncio.create_task(WATCH_GATE(duties.Keeper(self._settings)))

    async def remove(self) -> list[str]:
        from enforcer.install.removal import announce

        return await asyncio.to_thread(list, announce(self._settings, self._place / "root"))

    async def leave(self) -> str:
        from enforcer.install.leaving import notify_old_cluster
        from enforcer.settings.sections import ClusterChange, StoreIdentity

        change = ClusterChange(StoreIdentity(settings.StoreKind.SQLITE), StoreIdentity.of(self._settings.store))
        return await notify_old_cluster(replace(self._settings, change=change), self._place / "root")


async def main(place: Path) -> None:
    assert not {"enforcer.stores.sanlock.store", "enforcer.keeper.renewals"} & sys.modules.keys()
    client.SOCKET = sys.argv[2]  # those two take it for their default
    identity._BOOT_ID = place / "boot-id"
    server._uid = lambda _: 0
    reconcile.EVERY_S = snapshots.SWEEP_S = joining.ROUND_S = readiness.ROUND_S = ROUND_S
    # The keeper must only renew, and leave this machine's processes alone.
    duties.Machine = lambda me, state_dir, *_: Machine(me, state_dir, place / "root")
    counting = duties.BootCounter
    # As a virtual machine, whatever runs the test.
    duties.BootCounter = lambda chosen, _: counting(chosen, place / "root")
    duties.Keeper._watch_daemon = duties.Keeper._watch_revoker = duties._keep_weights = lambda *_: asyncio.Future()
    duties.Keeper._watch_gate = duties._keep_weights
    node = WholeNode(place)
    single_instance.lock("enforcer-keeper", place / "run/keeper.lock")
    print(json.dumps(enforcer.__file__), flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        question, *arguments = json.loads(line)
        print(json.dumps(await getattr(node, question)(*arguments)), flush=True)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
