# SPDX-License-Identifier: GPL-2.0-or-later
"""Two nodes share virtio disks without a serial number. A name in [disks] keeps one node off the other's disk. Without
such a name, both are refused.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any
from uuid import UUID

import pytest

from tools.lab.cluster import POLICY, WWN, Cluster
from tools.lab.machines.disk import Made, SharedDisk
from tools.lab.machines.vm import Node

NOBODY = (9,)  # no node gets it as a SCSI disk with a WWN
SETTINGS, RULES = "/etc/enforcer/enforcer.toml", "/run/policy.d/10-san.toml"
RULE = """[[rule]]
id    = "bare"
mode  = "enforce"
on    = ["mount", "write-open"]
match = {{ device = ["{device}"] }}

"""
FIND = """
for disk in /sys/block/vd*; do
    test -z "$(cat $disk/serial)" && test "$(cat $disk/size)" = {sectors} && echo /dev/${{disk##*/}}
done
true
"""


class Bare(Cluster):
    """[disks] names the first disk by its filesystem, and says nothing of the second one."""

    def __init__(self, kernel: str) -> None:
        ext4 = (Made("ext4"),)
        self.named = SharedDisk("named", 64 << 20, wwn=WWN + 100, nodes=NOBODY, filesystems=ext4)
        self.nameless = SharedDisk("nameless", 48 << 20, wwn=WWN + 101, nodes=NOBODY)  # blank, so no UUID names it
        policy = POLICY.replace("[[rule]]", RULE.format(device="given-db") + "[[rule]]", 1)
        super().__init__(kernel, policy=policy, disks=(self.named, self.nameless))
        for node in self.nodes:
            for disk in (self.named, self.nameless):
                block = {
                    "driver": "nbd",
                    "node-name": disk.name,
                    "server": {"type": "unix", "path": str(self.lab.workdir / f"{disk.name}.sock")},
                    "export": node.name,
                    "cache": {"direct": True, "no-flush": False},
                }
                device = f"virtio-blk-pci,drive={disk.name},share-rw=on"
                node.qemu += ("-blockdev", json.dumps(block), "-device", device)

    def configure(self, node: Node) -> None:
        super().configure(node)
        uuid = UUID(bytes=self.named.read(1024 + 0x68, 16))
        node.put(SETTINGS, node.get(SETTINGS) + f'[disks]\ndb = "fs-uuid:{uuid}"\n'.encode(), 0o644)


def bare(node: Node, disk: SharedDisk) -> str:
    """The node's name for a disk without a serial number."""
    (found,) = node.run(FIND.format(sectors=disk.size_bytes // 512), check=True).out.split()
    return found


def refused(cluster: Cluster, node: Node, disk: SharedDisk) -> dict[str, Any]:
    """The record of a mount that must fail before the disk is touched."""
    mark, before = disk.mark(), cluster.now_ns(node)
    assert not node.run(f"mount -t ext4 {bare(node, disk)} /run/m").ok
    assert disk.writes_of(node, since=mark) == []
    (record,) = [r for r in cluster.new_records(node, before) if r["kind"] == "mount"]
    assert record["effect"] == "refuse", record
    return record


@pytest.fixture(scope="module")
def nodes(request: pytest.FixtureRequest) -> Iterator[Bare]:
    with Bare(request.config.getoption("--kernel")) as made:
        yield made


def test_a_given_name_keeps_the_second_node_off(nodes: Bare) -> None:
    one, two = nodes.nodes
    device = bare(one, nodes.named)
    one.run(f"mount -t ext4 {device} /run/m", check=True)
    assert refused(nodes, two, nodes.named)["holder"]["node"] == "node-1"
    one.run("umount /run/m", check=True)
    nodes.wait_free(one, device)
    two.run(f"mount -t ext4 {bare(two, nodes.named)} /run/m && umount /run/m", check=True)


def test_a_disk_without_a_name_is_refused_on_both_nodes_where_a_rule_names_it(nodes: Bare) -> None:
    for node in nodes.nodes:
        rule = RULE.format(device=bare(node, nodes.nameless))
        node.put(RULES, nodes.policy.replace("[[rule]]", rule.replace('"bare"', '"nameless"') + "[[rule]]", 1))
        assert "generation" in nodes.ask(node, "policy-reload")
        record = refused(nodes, node, nodes.nameless)
        assert record["rule"] == "nameless" and "[disks] of enforcer.toml" in record["reason"], record
