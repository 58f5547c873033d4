# SPDX-License-Identifier: GPL-2.0-or-later
"""etcd is restored while a node has a filesystem mounted. The storage's log is the judge.

tests/stores/etcd/test_etcd_restore.py tries every way to restore it, and ``tools.chaos --proofs`` adds other faults.
"""

from __future__ import annotations

import time

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node
from tools.lab.servers.backups import Backup
from tools.lab.story import Story
from tools.lab.uses import ways

MOUNT = "mount -t ext4 {} " + ways.MOUNT_POINT
WRITE = f"date > {ways.MOUNT_POINT}/f && sync {ways.MOUNT_POINT}/f"


def test_a_node_that_was_away_does_not_trust_a_restored_etcd(story: Story, cluster: Cluster, one: Node, two: Node):
    one.link(False)
    left = time.monotonic()
    backup = Backup(cluster.lab.etcd, "snapshot with bumped revision")
    story.works(two, MOUNT.format(story.part(two)))
    (before,) = cluster.leases(two)
    since = story.mark()
    time.sleep(max(0.0, left + cluster.ttl_s / 2 - time.monotonic()))
    two.link(False)  # so the node that was away comes first
    backup.restore()
    one.link(True)
    from_fstab = one.spawn(f"until {MOUNT.format(story.part(one))}; do sleep 1; done")

    def ended_or(key: str) -> bool:
        return not from_fstab.runs_after(0) or key in cluster.ask(one, "status")["store"]

    pace.until(60, lambda: ended_or("joining"), "node-1 does not reach etcd")
    from_fstab.runs_after(3)
    two.link(True)
    pace.until(60, lambda: ended_or("stopped"), "node-2 does not stop the store")
    story.untouched(one, since)

    said = story.works(one, cluster.cli("store rebuild"), 120).out
    assert "node-2 has reported 1 lease" in said and "node-1 has reported 0 leases" in said, said
    for node in (one, two):
        cluster.ready(node)
    (after,) = cluster.leases(one)
    assert (after["holder"], after["token"]) == (before["holder"], before["token"])
    story.works(two, WRITE)
    story.untouched(one, since)
    story.works(two, f"umount {ways.MOUNT_POINT}")
    assert from_fstab.wait(60) == 0
    assert cluster.leases(one)[0]["token"] > before["token"]
    story.works(one, f"umount {ways.MOUNT_POINT}")
    cluster.wait_free(one, story.part(one))


def test_a_node_keeps_its_luns_until_it_has_reported(story: Story, cluster: Cluster, one: Node, two: Node) -> None:
    """Its daemon starts anew meanwhile, so it knows its use only from the kernel."""
    backup = Backup(cluster.lab.etcd, "emptied")
    story.works(two, MOUNT.format(story.part(two)))
    since = story.mark()
    two.link(False)
    backup.restore()
    cluster.stop_daemon(two)
    cluster.start_daemon(two)
    pace.until(60, lambda: cluster.ask(one, "status")["store"].get("stopped"), "node-1 does not stop the store")
    said = story.works(one, cluster.cli("store rebuild"), 120).out
    assert "node-2 has not reported" in said and "enforcer fence confirm node-2 --boot-id unheard-" in said, said
    cluster.ready(one)
    record = story.refused(one, ways.MOUNTS[0], story.part(one), "node-2")
    assert "has not reported since the lease store was restored" in record["reason"], record

    two.link(True)
    cluster.ready(two)
    # Until it has read what the others call the LUN, it holds the partition under the LUN's former name too.
    assert {(lease["holder"]["node"], lease["resource"][-3:]) for lease in cluster.leases(one)} == {("node-2", "/p1")}
    pace.until(30, lambda: len(cluster.leases(one)) == 1, lambda: cluster.leases(one))
    assert "stranded" not in story.refused(one, ways.MOUNTS[0], story.part(one), "node-2")["reason"]
    story.works(two, WRITE)
    story.untouched(one, since)
    story.works(two, f"umount {ways.MOUNT_POINT}")
    cluster.wait_free(two, story.part(two))
    story.works(one, f"{MOUNT.format(story.part(one))} && umount {ways.MOUNT_POINT}")
