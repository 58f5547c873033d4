# SPDX-License-Identifier: GPL-2.0-or-later
"""node-1 changes the partition below a volume group. node-2 has a volume active, so its kernel keeps the old place."""

from __future__ import annotations

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import lvm
from tools.lab.uses.ways import MOUNT_POINT

USE = f"mount /dev/vg/a {MOUNT_POINT} && umount {MOUNT_POINT}"
SFDISK = "sfdisk -q --no-reread --no-tell-kernel"


def _all_free(cluster: Cluster) -> None:
    pace.until(30, lambda: not cluster.leases(cluster.nodes[0]), "leases are left")


def _remedy(cluster: Cluster, node: Node, command: str) -> str:
    before = cluster.now_ns(node)
    assert not node.run(command).ok
    return str(next(each["remedy"] for each in cluster.new_records(node, before) if each["effect"] == "refuse"))


@pytest.fixture
def disk(cluster: Cluster, story: Story, one: Node, two: Node, spoils: None) -> str:
    """The disk on node-1. Its second partition has the volume, in 64 MiB."""
    for node in cluster.nodes:
        lvm.configure_all(node)
    story.works(one, f"vgcreate -qy vg {story.part(one, 2)} && lvcreate -qy -L16M -n a vg && mkfs.ext4 -q /dev/vg/a")
    _all_free(cluster)
    story.works(two, f"vgchange -qay vg && {USE}")
    _all_free(cluster)
    return one.device(cluster.disk)


def test_a_volume_mounts_in_the_old_part_and_follows_into_the_new(
    disk: str, cluster: Cluster, story: Story, one: Node, two: Node
) -> None:
    story.works(one, f"echo ,+ | {SFDISK} -N2 {disk} && partx -u {disk} && pvresize {disk}2")
    _all_free(cluster)
    story.works(two, USE)
    _all_free(cluster)
    story.works(one, "modprobe dm_mirror")
    story.works(one, f"pvmove -q -i1 --alloc anywhere {disk}2:0-3 {disk}2:20-23", 120)
    _all_free(cluster)
    story.works(two, f"cd /; {_remedy(cluster, two, USE)} && {USE}")


def test_a_partition_that_has_shrunk_is_refused_until_its_remedy_is_typed(
    disk: str, cluster: Cluster, story: Story, one: Node, two: Node
) -> None:
    story.works(one, f"pvresize -qy --setphysicalvolumesize 40M {disk}2")
    story.works(one, f"echo ,48MiB | {SFDISK} -N2 {disk} && partx -u {disk}")
    _all_free(cluster)
    command = _remedy(cluster, two, USE).partition(" then run ")[2]
    story.works(two, f"cd /; {command} && {USE}")
