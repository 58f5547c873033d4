# SPDX-License-Identifier: GPL-2.0-or-later
"""The record area that a released version wrote on a shared disk is read, and carried on, by today's store."""

from __future__ import annotations

import gzip
from pathlib import Path

from lab_asking import play
from lab_cluster import Cluster
from lab_sanlock import Disk, SanlockHosts
from released_versions import Version, each_version

from enforcer.cluster.sanlock.area import Area
from enforcer.cluster.sanlock.records import load


def unpack(version: Version, place: Path) -> str:
    disk = place / "shared.img"
    disk.write_bytes(gzip.decompress((version.place / "stores/sanlock.img.gz").read_bytes()))
    return str(disk)


@each_version
def test_the_records_are_what_they_were(version: Version, tmp_path: Path) -> None:
    program, before = version.program, version.answers["records"]["sanlock"]
    records = load(Area(unpack(version, tmp_path), "c1").read().body)
    assert [program.lease(lease) for lease in records.leases] == [said.partition(": ")[2] for said in before["leases"]]
    assert [program.holder(entry.holder) for entry in records.nodes.values()] == [
        said.partition(",")[0] for said in before["nodes"] if ", True" in said
    ]
    assert [f"{node} {boot} {at}" for (node, boot), (_by, at) in records.fenced.items()] == before["fences"]
    assert [f"{lun}: {node} {token}" for lun, (node, token) in records.turns.items()] == before["last grants"]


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
