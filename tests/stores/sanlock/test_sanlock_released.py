# SPDX-License-Identifier: GPL-2.0-or-later
"""The record area that a released version wrote on a shared disk is read, and carried on, by today's store."""

from __future__ import annotations

import asyncio
import gzip
import os
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

from lab_asking import play
from lab_cluster import Cluster
from lab_sanlock import Disk, SanlockHosts
from released_versions import V0_2, V0_6, Version, each_version, since_0_2b, still

from enforcer.model.disks.disk_facts import MOVED
from enforcer.model.lease import Guarantee
from enforcer.model.reservations.roster import RosterMember, RosterRole
from enforcer.stores.sanlock.area import RecordArea
from enforcer.stores.sanlock.records import load

# The archive holds the modules that this program loads, from ``git archive --format=zip 92dfc30``.
OLD_CODE = V0_2.place / "stores/sanlock-node.zip"
OLD_NODE = """
import asyncio, pathlib, sys, enforcer
from enforcer.cluster.sanlock.client import Space
from enforcer.cluster.sanlock.store import SanlockStore
from enforcer.model.lease import Claim, Holder
from enforcer.model.resource import ResourceId

async def main(name, device, state, socket):
    me = Holder("old", "boot-of-old", "s1")
    store = SanlockStore(me, Space(name, device, 2, 1), pathlib.Path(state), socket=socket)
    await store.open()
    while store.trouble:
        await asyncio.sleep(0.05)
    for lun in ("wwn-0xa", "wwn-0xb"):
        print(type(await store.acquire(frozenset({Claim(ResourceId(lun))}), {}, budget_s=30)).__name__)
    print(enforcer.__file__)

asyncio.run(main(*sys.argv[1:]))
"""


def unpack(version: Version, place: Path) -> str:
    disk = place / "shared.img"
    disk.write_bytes(gzip.decompress((version.place / "stores/sanlock.img.gz").read_bytes()))
    return str(disk)


@each_version
def test_the_records_are_what_they_were(version: Version, tmp_path: Path) -> None:
    program, before = version.program, version.answers["records"]["sanlock"]
    records = load(RecordArea(unpack(version, tmp_path), "c1", timed_access=nullcontext).read().body)
    assert [program.lease(lease) for lease in records.leases] == [said.partition(": ")[2] for said in before["leases"]]
    assert [program.holder(entry.holder) for entry in records.nodes.values()] == [
        said.partition(",")[0] for said in before["nodes"] if ", True" in said
    ]
    assert [f"{node} {boot} {at}" for (node, boot), (_by, at) in records.fenced.items()] == before["fences"]
    assert [f"{lun}: {node} {token}" for lun, (node, token) in records.last_grants.items()] == before["last grants"]


def test_the_mark_of_a_move_is_read(tmp_path: Path) -> None:
    records = load(RecordArea(unpack(V0_6, tmp_path), "c1", timed_access=nullcontext).read().body)
    moved = [entry.holder.node for entry in records.nodes.values() if MOVED in entry.luns]
    assert moved == V0_6.answers["records"]["sanlock"]["moved"] != []


@since_0_2b
def test_rosters_and_clean_releases_are_what_they_were(version: Version, tmp_path: Path) -> None:
    before = version.answers["records"]["sanlock"]["rosters"]
    records = load(RecordArea(unpack(version, tmp_path), "c1", timed_access=nullcontext).read().body)
    assert still(version.program.plain(records.rosters), before) == before != {}
    assert records.clean_releases == (version.program.CLEAN,)


@each_version
def test_a_node_goes_on_with_its_leases(version: Version, tmp_path: Path, sanlock_hosts: SanlockHosts) -> None:
    unpack(version, tmp_path)

    async def scenario(cluster: Cluster) -> None:
        node = await cluster.boot("node-1")
        held = await node.store.adopt()
        assert [version.program.lease(lease) for lease in held] == version.leases_of("node-1", "sanlock")
        taken = await node.must_take("wwn-0x5000c500d")
        assert taken.token > max(lease.token for lease in held), "a fenced node's lease is taken over"

    play(Cluster("sanlock", tmp_path, disk=Disk(sanlock_hosts, tmp_path, name="c1"), cluster="c1"), scenario)


def test_a_released_node_that_writes_keeps_rosters_and_guarantees(tmp_path: Path, sanlock_hosts: SanlockHosts) -> None:
    disk = Disk(sanlock_hosts, tmp_path)

    async def scenario(cluster: Cluster) -> None:
        node = await cluster.boot("node-1")
        member = RosterMember("node-1", node.holder.boot_id, 1 << 63 | 5, RosterRole.WRITER, ("iqn.2026-01.test:one",))
        await node.must_take("wwn-0xa")
        await node.store.rosters().change("wwn-0xa", lambda roster: roster.with_member(member))
        command = [sys.executable, "-S", "-P", "-c", OLD_NODE, disk.name, disk.device, tmp_path]
        said = await asyncio.to_thread(
            subprocess.check_output,
            [*command, sanlock_hosts.host(2).socket],
            env={**os.environ, "PYTHONPATH": str(OLD_CODE)},
            text=True,
        )
        assert said.split() == ["Denied", "Granted", f"{OLD_CODE}/enforcer/__init__.py"]
        assert await node.store.rosters().read_all() == {"wwn-0xa": (member,)}
        assert [held.lease.guarantee for held in await node.store.leases()] == [Guarantee.RESERVATION, Guarantee.NONE]
        assert set(await node.store.last_grants()) == {"wwn-0xa", "wwn-0xb"}

    play(Cluster("sanlock", tmp_path, disk=disk, promises=Guarantee.RESERVATION), scenario)
