# SPDX-License-Identifier: GPL-2.0-or-later
"""The array copies a LUN that node-1 uses, and shows the copy to node-2 alone, which is the backup host."""

from __future__ import annotations

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import lvm
from tools.lab.uses.ways import MOUNT_POINT

RULE = """
[[rule]]
id    = "{id}"
on    = ["mount", "swap", "write-open", "dm-load", "loop"]
match = {{ device = ["{mask}"] }}
"""
COPY, ORIGIN = RULE.format(id="copy", mask="wwn-0x5000d1*"), RULE.format(id="origin", mask="wwn-0x5000d2*")
KEY = "copy = true\n"


class Backup:
    """``origin``: its device on node-1. ``copy``: its device on node-2."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        one, two = cluster.nodes
        self.origin = one.device(cluster.forgotten)
        self.copy = two.device(cluster.private)
        for node in cluster.nodes:
            node.run(f"hostname host-of-{node.name}", check=True)  # a mark names the host
            self.load(node, COPY + ORIGIN)

    def load(self, node: Node, rules: str) -> None:
        node.put("/run/policy.d/10-san.toml", rules)
        said = self.cluster.ask(node, "policy-reload")
        assert "generation" in said, said

    def snapshot(self, host: bytes = b"host-of-node1") -> None:
        self.cluster.nodes[0].run("sync", check=True)
        with self.cluster.private.image.open("r+b") as copy:
            copy.write(self.cluster.forgotten.image.read_bytes().replace(b"host-of-node1", host))

    def refusal(self, node: Node, command: str) -> dict[str, str]:
        before = self.cluster.now_ns(node)
        assert not node.run(command).ok
        return next(each for each in self.cluster.new_records(node, before) if each["effect"] == "refuse")

    def wait_free(self) -> None:
        pace.until(30, lambda: not self.cluster.leases(self.cluster.nodes[0]), "leases are left")


@pytest.fixture
def backup(cluster: Cluster, spoils: None) -> Backup:
    return Backup(cluster)


def test_the_copy_of_a_mounted_ext4_with_mmp_mounts_with_the_key(backup: Backup, story: Story, one: Node, two: Node):
    story.works(one, f"mkfs.ext4 -qF -O mmp,^metadata_csum {backup.origin} && mount {backup.origin} {MOUNT_POINT}")
    story.works(one, f"echo books >{MOUNT_POINT}/file")
    backup.snapshot(b"host-of-other")  # the MMP mark of a node of the cluster would need no key
    mount = f"mount {backup.copy} {MOUNT_POINT}"
    refusal = backup.refusal(two, mount)
    assert refusal["veto"] == "ext4-mmp"
    assert refusal["remedy"].index("look for the other machine") < refusal["remedy"].index(KEY.strip())
    backup.load(two, COPY + KEY + ORIGIN + KEY)  # the second key is a mistake, and only this node has it
    since = backup.cluster.forgotten.mark()
    assert "node-1" in backup.refusal(two, f"mkfs.ext4 -qFF {two.device(backup.cluster.forgotten)}")["reason"]
    assert not backup.cluster.forgotten.writes_of(two, since=since)
    assert story.works(two, f"{mount} && cat {MOUNT_POINT}/file", 120).out == "books\n"


def test_a_newer_copy_mounts_although_the_older_one_was_unmounted(backup: Backup, story: Story, one: Node, two: Node):
    mount = f"mount {backup.copy} {MOUNT_POINT}"
    story.works(one, f"mkfs.ext4 -qF {backup.origin}")
    backup.snapshot()
    story.works(two, f"{mount} && umount {MOUNT_POINT}")
    backup.wait_free()
    again = f"mount {backup.origin} {MOUNT_POINT}"
    story.works(one, f"{again} && umount {MOUNT_POINT} && {again}")
    backup.snapshot()
    assert backup.refusal(two, mount)["veto"] == "ext4-recovery"
    backup.load(two, COPY + KEY + ORIGIN)
    story.works(two, mount)


def test_origin_and_copy_of_a_group_are_changed_beside_each_other(backup: Backup, story: Story, one: Node, two: Node):
    for node in (one, two):
        lvm.configure_all(node)
        story.works(node, "modprobe dm_snapshot")
    story.works(one, f"vgcreate -qy -s 1M vg {backup.origin} && lvcreate -qy -L8M -n a vg && mkfs.ext4 -q /dev/vg/a")
    backup.snapshot()
    only_copy = f"--devices {backup.copy}"
    story.works(two, f"vgchange {only_copy} -qay vg && mount /dev/vg/a {MOUNT_POINT}")
    snapshot = "lvcreate -qy -s -L4M -n before vg/a"
    assert KEY.strip() in backup.refusal(one, snapshot)["remedy"]
    for node in (one, two):
        backup.load(node, COPY + KEY + ORIGIN)
    story.works(one, f"mount /dev/vg/a {MOUNT_POINT} && {snapshot}")
    story.works(two, f"umount {MOUNT_POINT} && mount /dev/vg/a {MOUNT_POINT} && umount {MOUNT_POINT}")
    story.works(two, f"lvremove {only_copy} -qy vg/a")
