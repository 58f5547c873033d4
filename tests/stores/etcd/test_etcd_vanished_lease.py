# SPDX-License-Identifier: GPL-2.0-or-later
"""The lease of a mounted disk vanishes from a real etcd, and the rounds of whole daemons notice."""

from __future__ import annotations

import asyncio
import contextlib
import os
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import pytest
from lab_asking import play

from enforcer import settings
from enforcer.audit.journal import Journal
from enforcer.daemon.assembly import assemble
from enforcer.daemon.base.tasks import DaemonTasks
from enforcer.daemon.reconcile.reconcile import Reconciler
from enforcer.daemon.wiring.core import StartOptions
from enforcer.kernel import abi
from enforcer.model.guarantee import FencingTiers
from enforcer.node.identity import holder, write_session
from enforcer.stores.etcd import joining
from enforcer.stores.etcd.connection.api import Etcd, delete_prefix
from enforcer.stores.etcd.connection.client import EtcdClient
from enforcer.stores.etcd.records import KeyLayout
from enforcer.stores.etcd.session import EtcdSession
from tools.rig import many_luns
from tools.rig.disks import Disks
from tools.rig.gate import AskingGate
from tools.scaling import daemon

(DISK,) = many_luns.numbers(1)
ROUNDS = 2  # the first one may have seen a use that just ends


@dataclass
class Daemon:
    """Its kernel is made up. It has a round only when the test says."""

    gate: AskingGate
    rounds: Reconciler
    where: Path

    @classmethod
    async def start(cls, cluster, where, stack):
        many_luns.make(where / "root", 1, mounted=0)
        (where / "policy.d").mkdir()
        (where / "policy.d/50-san.toml").write_text(daemon.POLICY.replace("multi_attached = false", ""))
        store = f'[store]\nkind = "etcd"\ncluster = "{cluster.cluster}"\nendpoints = ["{cluster.where}"]\nttl = "600s"'
        (where / "enforcer.toml").write_text(daemon.SETTINGS.replace("node-1", where.name).format(where=where) + store)
        client = EtcdClient([cluster.where], per_try_s=30)
        stack.push_async_callback(client.close)
        session = EtcdSession(
            client, cluster.cluster, holder(where.name, where / "run"), ttl_s=600, tiers=FencingTiers(), former_names=()
        )
        write_session(where / "run", await session.open())
        gate = AskingGate()
        gate.tables.deadline.put(0, abi.DeadlineEntry(deadline_ns=session.deadline_ns))
        disks = Disks(where / "root")
        chosen, journal = settings.load(where / "enforcer.toml"), Journal(where / "no-journal")
        start = StartOptions(chosen, pinned=False, root=disks.root, disks=disks, journal=journal)
        found = asyncio.get_running_loop().create_future()

        async def stand_still(reconciler):
            found.set_result(reconciler)
            await asyncio.Event().wait()

        with mock.patch.object(Reconciler, "run", stand_still):
            await assemble(start, gate.in_force(), DaemonTasks(), stack)
            return cls(gate, await found, where)

    def has_raised_the_alarm(self):
        return "IN USE ON TWO NODES" in (self.where / "log/audit.jsonl").read_text()


@pytest.mark.parametrize("taken", [False, True])
def test_two_rounds_get_the_lease_back_or_raise_the_alarm_on_both_nodes(etcd_cluster, tmp_path, monkeypatch, taken):
    monkeypatch.setattr(joining, "ROUND_S", 0.0)
    etcd_cluster.cluster = os.urandom(8).hex()

    async def scenario(c):
        async with contextlib.AsyncExitStack() as stack:
            one, two = both = [await Daemon.start(c, tmp_path / name, stack) for name in ("node-1", "node-2")]
            for each in both * 2:  # they join
                await each.rounds.run_once()
            assert await one.gate.mount(DISK) == 0
            observer = await c.boot("observer")
            await Etcd(observer.client).write([], [delete_prefix(KeyLayout(c.cluster).resources)], budget_s=30)
            if taken:
                assert await two.gate.mount(DISK) == 0
            for each in both * ROUNDS:
                await each.rounds.run_once()
            holders = [held.lease.holder.node for held in await observer.store.leases(many_luns.name(0))]
            assert holders == ["node-2" if taken else "node-1"]
            assert bool(await one.gate.mount(DISK)) == taken
            assert await two.gate.mount(DISK)
        assert [each.has_raised_the_alarm() for each in both] == [taken, taken]

    play(etcd_cluster, scenario)
