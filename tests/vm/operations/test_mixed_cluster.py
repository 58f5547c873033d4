# SPDX-License-Identifier: GPL-2.0-or-later
"""One node runs the daemons of a release, the other today's. Each loses its power with a mount, and boots again.

Each case goes on where the one before has ended.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from enforcer import __version__
from tools.lab import names, pace, variants, ways
from tools.lab.backups import Backup
from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.story import Story
from tools.lab.vm import Node

MOUNT, UMOUNT = "mount -t ext4 {} " + ways.MOUNT_POINT, f"umount {ways.MOUNT_POINT}"
pytestmark = pytest.mark.disruptive


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    return _packed(variants.released_0_2(tmp_path_factory.mktemp("old")))


def _packed(place: Path) -> bytes:
    subprocess.run([sys.executable, "-m", "compileall", "-q", place / "enforcer"], check=True)
    return subprocess.check_output(["tar", "-cC", place, "enforcer"])


def boot(cluster: Cluster, node: Node, old: bytes = b"", version: str = "0.2.0") -> None:
    """After a power cut. ``old`` is the code of that ``version``. 0.2.0 leaves no boot in its state directory."""
    node.power_off()
    node.start()
    cluster.configure(node)
    ways.bring(node, ways.build(cluster.lab.workdir))
    if old:
        node.put("/run/old.tar", old)
        use_old = f"sed -i 's,cd {CHECKOUT},cd /run/old,' /run/start-*"
        if version == "0.2.0":
            use_old += "; rm -f /var/lib/enforcer/boots.json"
        node.run(f"mkdir /run/old; tar -xf /run/old.tar -C /run/old; {use_old}", 120, check=True)
    cluster.ready(node, 240, daemon=cluster.start(node))
    assert cluster.ask(node, "status")["version"] == (version if old else __version__)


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
    takes_turn(story, one, two)  # today's node has recorded a clean umount, and the old one does not end that record
    boot(cluster, one, old)
    takes_turn(story, two, one)
    boot(cluster, two)
    takes_turn(story, one, two)


def test_an_old_node_grants_nothing_after_a_restore(story: Story, cluster: Cluster, one: Node, two: Node) -> None:
    backup = Backup(cluster.lab.etcd, "snapshot with bumped revision")  # which the old version does not notice
    story.works(two, MOUNT.format(two.device(cluster.ext4)))
    since = cluster.ext4.mark()
    backup.restore()
    pace.until(60, lambda: "stopped-until" in cluster.ask(one, "status")["store"]["detail"], "node-1 is not stopped")
    assert not one.run(f"/run/attempt open {one.device(cluster.ext4)}").ok
    story.works(two, cluster.cli("store rebuild"), 120)
    cluster.ready(two)
    assert not one.run(f"/run/attempt open {one.device(cluster.ext4)}").ok
    assert not cluster.ext4.writes_of(one, since=since)
    assert "has not reported" in story.refused(two, ways.MOUNTS[0], story.part(two), "node-1")["reason"]


def test_an_upgrade_keeps_the_leases_and_proves_their_boot(
    story: Story, cluster: Cluster, one: Node, two: Node
) -> None:
    cluster.stop_daemon(one)
    one.run(names.STOP_KEEPER, 60)
    cluster.configure(one)
    cluster.ready(one, 240, daemon=cluster.start(one))
    story.works(two, UMOUNT)
    story.refused(two, ways.MOUNTS[0], story.part(two), "node-1")
    boot(cluster, one)
    takes_turn(story, two, one)


@pytest.mark.parametrize(
    ("version", "unpack"),
    [
        ("0.3.0", variants.released_0_3),
        ("0.4.0", variants.released_0_4),
        ("0.5.0", variants.released_0_5),
        ("0.6.0", variants.released_0_6),
    ],
    ids=["0_3", "0_4", "0_5", "0_6"],
)
def test_beside_a_later_release_a_disk_moves_both_ways(
    story: Story, cluster: Cluster, one: Node, two: Node, tmp_path: Path, version: str, unpack: Callable[[Path], Path]
) -> None:
    if one.run(f"mountpoint -q {ways.MOUNT_POINT}").ok:  # the case of the release before has ended so
        story.works(one, UMOUNT)
        cluster.wait_free(one, story.part(one))
    boot(cluster, two, _packed(unpack(tmp_path)), version)
    takes_turn(story, one, two)
    boot(cluster, one)
    takes_turn(story, two, one)
    story.works(two, UMOUNT)
    cluster.wait_free(two, story.part(two))
    takes_turn(story, one, two)
