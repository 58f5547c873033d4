# SPDX-License-Identifier: GPL-2.0-or-later
"""A name is not a machine: clones, reboots and renames. The storage's log is the judge."""

from __future__ import annotations

import pytest

from tools.lab import names, pace, ways
from tools.lab.cluster import Cluster
from tools.lab.story import Story
from tools.lab.vm import Node

MOUNT = "mount -t ext4 {} " + ways.MOUNT_POINT
pytestmark = pytest.mark.disruptive


@pytest.fixture(autouse=True)
def fresh(cluster: Cluster, request: pytest.FixtureRequest) -> None:
    """Each case leaves a node under another name, or in another boot."""
    if getattr(request.module, "used", False):
        cluster.anew()
    request.module.used = True


def known(cluster: Cluster, node: Node) -> set[str]:
    return {each["node"] for each in cluster.ask(node, "node-list")["nodes"]}


def test_a_clone_does_not_take_the_disk_of_its_running_original(story: Story, cluster: Cluster, one: Node, two: Node):
    story.works(one, MOUNT.format(story.part(one)))
    since = story.mark()
    one.link(False)  # only the way to etcd
    names.restart_as(cluster, two, "node-1", clone_of=one)
    before = cluster.now_ns(two)
    two.run(MOUNT.format(story.part(two)), 60)
    story.works(one, f"date > {ways.MOUNT_POINT}/f && sync {ways.MOUNT_POINT}/f")
    story.untouched(two, since)
    assert story.writes(one, since)
    record = cluster.only_record(two, before)
    assert record["holder"]["liveness"] == "stranded" and "two machines may have one name" in record["reason"], record
    assert record["remedy"] == f"enforcer fence confirm node-1 --boot-id {one.boot_id}"


def test_a_new_boot_of_the_same_machine_frees_its_leases(story: Story, cluster: Cluster, one: Node, two: Node) -> None:
    story.works(one, MOUNT.format(story.part(one)))
    one.power_off()
    one.start()
    cluster.ready(one, 180, daemon=cluster.furnish(one))
    assert cluster.leases(two) == []
    story.works(two, MOUNT.format(story.part(two)))
    assert one.uuid in one.run(cluster.cli("doctor --json"), 120).out


def test_a_renamed_node_retires_its_former_name_and_keeps_its_own_disk(story: Story, cluster: Cluster, one, two):
    write = f"/run/attempt open {two.device(cluster.private)}"
    names.restart_as(cluster, two, "db-2")
    story.works(two, write)
    pace.until(cluster.ttl_s + 30, lambda: known(cluster, one) == {"node-1", "db-2"}, "the former name stays")
    story.works(two, write)

    assert "is live" in one.run(cluster.cli("node retire db-2"), 60).err
    two.power_off()
    pace.until(cluster.ttl_s + 30, lambda: one.run(cluster.cli("node retire db-2"), 60).ok, "it is not retired")
    forgotten = f"/run/attempt open {one.device(cluster.forgotten)}"
    pace.until(30, lambda: one.run(forgotten).ok, "a LUN without a rule still counts as seen by two nodes")
    assert "db-2" not in story.works(one, cluster.cli("node list")).out
