# SPDX-License-Identifier: GPL-2.0-or-later
"""One node runs the daemons of 0.6.0, the other today's. Each loses its power with a mount, and boots again.

Each case goes on where the one before has ended.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from enforcer import __version__
from tools.lab import names, variants
from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways

MOUNT, UMOUNT = "mount -t ext4 {} " + ways.MOUNT_POINT, f"umount {ways.MOUNT_POINT}"
pytestmark = pytest.mark.disruptive


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    return _packed(variants.released_0_6(tmp_path_factory.mktemp("old")))


def _packed(place: Path) -> bytes:
    subprocess.run([sys.executable, "-m", "compileall", "-q", place / "enforcer"], check=True)
    return subprocess.check_output(["tar", "-cC", place, "enforcer"])


def boot(cluster: Cluster, node: Node, old: bytes = b"") -> None:
    """After a power cut. ``old`` is the code of 0.6.0."""
    node.power_off()
    node.start()
    cluster.configure(node)
    ways.bring(node, ways.build(cluster.lab.workdir))
    if old:
        node.put("/run/old.tar", old)
        use_old = f"sed -i 's,cd {CHECKOUT},cd /run/old,' /run/start-*"
        node.run(f"mkdir /run/old; tar -xf /run/old.tar -C /run/old; {use_old}", 120, check=True)
    cluster.ready(node, 240, daemon=cluster.start(node))
    assert cluster.ask(node, "status")["version"] == ("0.6.0" if old else __version__)


def takes_turn(story: Story, node: Node, other: Node) -> None:
    """The node mounts it and keeps it, and the other one is refused."""
    story.works(node, MOUNT.format(story.part(node)))
    since = story.mark()
    story.refused(other, ways.MOUNTS[0], story.part(other), node.name.replace("node", "node-"))
    story.untouched(other, since)


def test_it_works_through_a_reboot_of_either(story: Story, cluster: Cluster, one: Node, two: Node, old: bytes) -> None:
    boot(cluster, one, old)
    takes_turn(story, two, one)
    story.works(two, UMOUNT)
    cluster.wait_free(two, story.part(two))
    takes_turn(story, one, two)
    boot(cluster, one, old)
    takes_turn(story, two, one)
    boot(cluster, two)
    takes_turn(story, one, two)


def test_an_upgrade_keeps_the_leases_and_proves_their_boot(
    story: Story, cluster: Cluster, one: Node, two: Node
) -> None:
    cluster.stop_daemon(one)
    one.run(names.STOP_KEEPER, 60)
    cluster.configure(one)
    cluster.ready(one, 240, daemon=cluster.start(one))
    story.refused(two, ways.MOUNTS[0], story.part(two), "node-1")
    boot(cluster, one)
    takes_turn(story, two, one)
