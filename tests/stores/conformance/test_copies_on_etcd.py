# SPDX-License-Identifier: GPL-2.0-or-later
"""A real etcd tells the restored backup of a virtual machine from its reboot, also beside version 0.6.0."""

from __future__ import annotations

import asyncio
import errno
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab_asking import play
from lab_cluster import Cluster
from released_versions import V0_6, unpacked
from test_fenced_peers import Machine as WholeMachine
from test_peer_states import stack  # noqa: F401, a fixture

from enforcer.model.disks.resource import ResourceId
from enforcer.model.guarantee import FencingTiers
from enforcer.model.lease import Claim, Granted, Holder
from enforcer.node import machine
from enforcer.stores.etcd.connection.api import Etcd, get_prefix, put
from enforcer.stores.etcd.connection.client import EtcdClient
from enforcer.stores.etcd.records import KeyLayout
from enforcer.stores.etcd.session import EtcdSession
from tools.lab.servers.backups import Backup
from tools.lab.servers.etcd import EtcdServer
from tools.rig.stores import make_etcd_store

DISK = frozenset({Claim(ResourceId("a"))})


@pytest.fixture
def server(tmp_path: Path) -> Iterator[EtcdServer]:
    made = EtcdServer(tmp_path, election_ms=200)
    made.start()
    yield made
    made.stop()


def give_uuid(root: Path, name: str) -> None:
    (root / "sys/class/dmi/id").mkdir(parents=True, exist_ok=True)
    (root / "sys/class/dmi/id/product_uuid").write_text(f"7c9e6679-{name}")


class Boot:
    """The session and the store of one boot of node-1, whose disk is ``place``."""

    def __init__(self, url: str, cluster: str, place: Path, boot_id: str) -> None:
        give_uuid(place, "node-1")
        found = machine.Machine(Holder("node-1", boot_id, "s"), place, place)
        found.record_boot()
        self.me, self.place, self.client = found.holder, place, EtcdClient([url], per_try_s=10)
        self.session = EtcdSession(self.client, cluster, self.me, ttl_s=600, tiers=FencingTiers(), former_names=())
        self.store = make_etcd_store(self.client, cluster, self.me, session=lambda: self.session.facts, ttl_s=600)

    async def gets_the_disk(self) -> bool:
        await self.session.open()
        await self.store.forget_old_boots()
        return isinstance(await self.store.acquire(DISK, {}, budget_s=30), Granted)

    async def count(self, count: int) -> None:
        machine.write_count(self.place, self.me.boot_id, count)
        _, revision = await self.session.counts.read_count(self.me.boot_id)
        assert await self.session.counts.write(self.me, self.session.facts, count, revision)

    async def end(self) -> None:
        await self.session.end(budget_s=30)
        await self.client.close()


@pytest.mark.parametrize(
    ("case", "frees"),
    [
        ("the same disk", True),
        ("a count that has reached only the disk", True),
        ("an older disk", False),
        ("a disk without counts", False),
        ("a damaged file", False),
        ("a damaged record", False),
    ],
)
def test_only_a_disk_with_the_last_count_frees_a_boot(etcd_cluster: Cluster, tmp_path: Path, case, frees) -> None:
    async def scenario(c: Cluster) -> None:
        first, file = Boot(str(c.where), c.cluster, tmp_path, "first"), tmp_path / machine.COUNTS_FILE
        assert await first.gets_the_disk()
        await first.count(40)
        older = file.read_text()
        await first.count(340)
        if "only the disk" in case:
            machine.write_count(tmp_path, "first", 640)
        elif "record" in case:
            await Etcd(first.client).write([], [put(KeyLayout(c.cluster).count("first"), b"{")], budget_s=30)
        elif "without" in case:
            file.unlink()
        elif not frees:
            file.write_text(older if "older" in case else '{"counts": [3]}')
        await first.end()
        for name in ("second", "third"):
            boot = Boot(str(c.where), c.cluster, tmp_path, name)
            assert await boot.gets_the_disk() is frees
            await boot.count(9000)
            await boot.end()

    play(etcd_cluster, scenario)


def test_a_count_needs_its_session_and_goes_with_a_retired_node(etcd_cluster: Cluster, tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        boot, other = Boot(str(c.where), c.cluster, tmp_path, "first"), await c.boot("node-2")
        ended = await boot.session.open()
        await boot.store.publish(frozenset("a"), "p")
        await boot.count(40)
        await boot.session.end(budget_s=30)
        count, revision = await boot.session.counts.read_count("first")
        assert count == 40 and not await boot.session.counts.write(boot.me, ended, 340, revision)
        await other.store.retire("node-1")
        assert await boot.session.counts.read_count("first") == (None, 0)
        await boot.end()

    play(etcd_cluster, scenario)


def test_the_stored_counts_are_read(tmp_path: Path) -> None:
    give_uuid(tmp_path, "node-1")
    machine.Machine(Holder("node-1", "b", ""), tmp_path, tmp_path).record_boot()
    (tmp_path / "boot-counts.json").write_text('{"version": 1, "counts": {"b": 340, "a": 41}}\n')
    assert machine.Machine(Holder("node-1", "c", ""), tmp_path, tmp_path).holder.counts == (("b", 340), ("a", 41))


@pytest.mark.thorough
def test_a_restored_etcd_strands_no_boot_that_it_has_forgotten_to_be_over(server: EtcdServer, tmp_path: Path) -> None:
    async def scenario() -> None:
        first = Boot(server.url, "san", tmp_path, "first")
        assert await first.gets_the_disk()
        await first.count(40)
        await first.end()
        backup = Backup(server, "snapshot")
        second = Boot(server.url, "san", tmp_path, "second")
        assert await second.gets_the_disk()
        await second.count(30)
        await second.end()
        backup.restore()
        third = Boot(server.url, "san", tmp_path, "third")
        assert await third.gets_the_disk()
        await third.end()

    asyncio.run(scenario())


def has_counted(cluster: Cluster, node: WholeMachine) -> bool:
    async def read() -> bool:
        client = EtcdClient([str(cluster.where)], per_try_s=10)
        key = KeyLayout(cluster.cluster.replace("/", "-")).count(node.boot_id)
        found = await Etcd(client).read([get_prefix(key)], budget_s=30)
        await client.close()
        return any(found.ranges)

    return asyncio.run(read())


@pytest.mark.thorough
@pytest.mark.soak
@pytest.mark.parametrize("cluster", ["etcd"], indirect=True)
def test_whole_nodes_refuse_a_copy_and_follow_each_reboot(cluster: Cluster, stack, tmp_path: Path) -> None:  # noqa: F811, a fixture
    released = unpacked(V0_6, tmp_path)
    node, peer = (WholeMachine(cluster, number, tmp_path, stack) for number in (1, 2))
    for each in (node, peer):
        each.write_policy("enforce")
        give_uuid(each.place / "root", each.name)
    peer.boot(code=released)
    node.boot("released", released).mounts_under_a_lease()
    node.power_off()
    node.boot("upgraded")
    shutil.copytree(node.place / "state", tmp_path / "backup")
    node.mounts_under_a_lease()
    node.until(lambda: has_counted(cluster, node), "a count")
    node.power_off()  # to the others, that looks like the loss of etcd

    original = node.boot_id
    shutil.rmtree(node.place / "state")
    shutil.copytree(tmp_path / "backup", node.place / "state")
    node.boot("copy")
    for each in (node, peer):
        each.until(lambda each=each: f"--boot-id {original}" in each.ask("typed", "status"), "the remedy")
        assert each.ask("mount") == errno.EBUSY
    assert node.ask("typed", "fence", "confirm", node.name, "--boot-id", original)
    node.mounts_under_a_lease()
    node.until(lambda: has_counted(cluster, node), "a count")
    node.power_off()
    node.boot("rebooted")
    peer.mounts_under_a_lease()
