# SPDX-License-Identifier: GPL-2.0-or-later
"""A daemon that misses its deadline is no worse than a dead one, and lets no second writer in."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tools.lab import pace
from tools.lab.cluster import PATIENCE, Cluster
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways

pytestmark = pytest.mark.disruptive

PID = "$(cat /run/enforcer/enforcerd.lock)"
POLICY = "/run/policy.d/10-san.toml"


@pytest.fixture(scope="module")
def local(story: Story, cluster: Cluster) -> Iterator[str]:
    """An unguarded disk of node-2, whose policy has the shortest deadline and the line that older versions shipped."""
    node = cluster.nodes[1]
    node.run("truncate -s 16M /run/local && mkfs.ext4 -qF /run/local && mkdir -p /run/at", check=True)
    dev = node.run("modprobe loop; losetup --find --show /run/local", check=True).out.strip()
    pace.until(20, lambda: not node.run(f"mount -t ext4 {dev} /run/at && umount /run/at").rc, "it does not mount")
    story.works(node, f"mkfs.ext4 -qF {story.part(node)} && mkdir -p /run/live && mount {story.part(node)} /run/live")
    hasty = cluster.policy.replace('deadline = "15s"', 'deadline = "100ms"\non_deadline = "refuse"')
    node.put(POLICY, hasty.replace(PATIENCE, ""), 0o644)
    assert "generation" in cluster.ask(node, "policy-reload")
    yield dev
    node.run(f"losetup -d {dev}; umount /run/live")


def late(node: Node, command: str) -> int:
    """The exit status of a command whose request finds a daemon that is stopped, and then short of processor time."""
    stutter = "sleep 1; while kill -0 $it; do kill -CONT $pid; sleep 0.002; kill -STOP $pid; sleep 0.1; done"
    # With its priority, the daemon would keep the shell from stopping it again.
    node.run(f"pid={PID}; renice -n 0 -p $(ls /proc/$pid/task); echo 0 >/proc/$pid/autogroup", check=True)
    return node.run(f"pid={PID}; kill -STOP $pid; {command} & it=$!; {stutter}; kill -CONT $pid; wait $it").rc


def test_an_unguarded_disk_is_mounted(cluster: Cluster, two: Node, local: str) -> None:
    assert late(two, f"mount -t ext4 -o sb=1 {local} /run/at") == 0, "this option makes the gate ask"
    two.run("umount /run/at", check=True)
    assert "the kernel decides as without enforcerd" in two.run("cat /run/enforcerd.log").out
    pace.until(10, lambda: any("nobody answered" in each["reason"] for each in cluster.records(two)), "no record")


def test_a_disk_whose_lease_is_live_here_is_mounted(story: Story, two: Node, local: str) -> None:
    assert late(two, f"mount -t ext4 {story.part(two)} /run/at") == 0
    two.run("umount /run/at", check=True)


def test_a_disk_of_another_node_is_refused(story: Story, cluster: Cluster, one: Node, two: Node, local: str) -> None:
    story.works(one, f"mount -t xfs {one.device(cluster.xfs)} {ways.MOUNT_POINT}")
    theirs = two.device(cluster.xfs)
    assert late(two, f"mount -t xfs {theirs} /run/at") == 32
    assert late(two, f"dd if=/dev/null of={theirs} conv=notrunc") == 1
    story.works(one, f"umount {ways.MOUNT_POINT}")
