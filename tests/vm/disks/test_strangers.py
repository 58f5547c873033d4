# SPDX-License-Identifier: GPL-2.0-or-later
"""A node without the daemons mounts an ext4 without MMP. The filesystem itself tells the other node."""

from __future__ import annotations

import sys

import pytest

from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways

MOUNT, UMOUNT = "mount -t ext4 {} " + ways.MOUNT_POINT, f"umount {ways.MOUNT_POINT}"
pytestmark = [pytest.mark.disruptive, pytest.mark.ci]


def used(story: Story, node: Node) -> None:
    story.works(node, f"{MOUNT.format(story.part(node))} && {UMOUNT}")
    story.cluster.wait_free(node, story.part(node))


def test_a_raw_writer_that_leaves_it_marked_as_mounted_gives_no_veto(story: Story, one: Node, two: Node) -> None:
    used(story, one)
    story.works(one, f"debugfs -w -R 'ssv mnt_count 9' {story.part(one)}")
    story.works(one, f"debugfs -w -R 'feature needs_recovery' {story.part(one)}")
    story.cluster.wait_free(one, story.part(one))
    used(story, two)


def test_the_other_node_is_refused_and_learns_why(story: Story, cluster: Cluster, one: Node, two: Node) -> None:
    used(story, one)
    cluster.stop_daemon(two)
    story.works(two, f"cd {CHECKOUT}; {sys.executable} -m enforcer.daemon.main --detach", 120)
    story.works(two, f"{MOUNT.format(story.part(two))} && {UMOUNT}")
    used(story, one)
    assert "was changed outside the cluster" in one.run("cat /run/enforcerd.log").out

    story.works(two, MOUNT.format(story.part(two)))
    since = story.mark()
    for way in (MOUNT, "mkfs.ext4 -qF {}"):  # a refusal does not use the record up
        before = cluster.now_ns(one)
        one.run(way.format(story.part(one)), 60)
        story.untouched(one, since)
        record = cluster.new_records(one, before)[0]
        assert (record["effect"], record["veto"]) == ("refuse", "ext4-recovery"), record
        assert "a machine that the lease store does not know has mounted it" in record["reason"]
        cluster.wait_free(one, story.part(one))

    two.power_off()
    story.works(one, cluster.cli(record["remedy"].partition(": enforcer ")[2]))
    used(story, one)
