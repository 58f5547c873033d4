# SPDX-License-Identifier: GPL-2.0-or-later
"""A real machine proves its reboot by its hardware UUID. Clones and renames are in tests/simulation."""

from __future__ import annotations

import pytest

from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways

MOUNT = "mount -t ext4 {} " + ways.MOUNT_POINT
pytestmark = pytest.mark.disruptive


def test_a_new_boot_of_the_same_machine_frees_its_leases(story: Story, cluster: Cluster, one: Node, two: Node) -> None:
    story.works(one, MOUNT.format(story.part(one)))
    one.power_off()
    one.start()
    cluster.ready(one, 180, daemon=cluster.furnish(one))
    assert cluster.leases(two) == []
    story.works(two, MOUNT.format(story.part(two)))
    assert one.uuid in one.run(cluster.cli("doctor --json"), 120).out
