# SPDX-License-Identifier: GPL-2.0-or-later
"""A node loses the line ``cluster`` of its settings while it has a disk mounted under a cut, and restarts."""

from __future__ import annotations

import sys
import time

from tools.lab import pace
from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.ends import KEEPER
from tools.lab.names import STOP_KEEPER
from tools.lab.story import Story
from tools.lab.vm import Node

# An emulated start takes longer than the time to the cut. So the next keeper loads its modules first.
NEXT_KEEPER = """
import fcntl, sys
from enforcer.cluster.etcd import access, same_cluster, session
from enforcer.keeper import duties, main
open("/run/loaded", "w").close()
with open("/run/enforcer/keeper.lock") as lock:
    fcntl.flock(lock, fcntl.LOCK_EX)
sys.exit(main.main([]))
"""


def stop(cluster: Cluster, node: Node) -> None:
    cluster.stop_daemon(node)
    cluster.restarts.expect(node, "keeper")
    node.run(STOP_KEEPER, 60, check=True)


def test_a_node_stays_in_its_cluster_until_it_has_no_lease_and_the_change_is_confirmed(
    promising: Node, story: Story, cluster: Cluster, two: Node, spoils: None
) -> None:
    one = promising
    ours = one.device(cluster.ext4)
    theirs = story.part(one)
    confirm = cluster.cli("store confirm")
    story.works(one, f"mkdir -p /run/ours && mount {ours} /run/ours")
    story.works(two, f"mount {story.part(two)} /run/m")
    assert "cut" in {lease["guarantee"] for lease in cluster.leases(one)}

    story.works(one, "sed -i '/^cluster = /d' /etc/enforcer/enforcer.toml")
    cluster.restarts.expect(one, "keeper")
    keeper = story.works(one, KEEPER).out.strip()
    one.put("/run/enforcer.keeper.main.py", NEXT_KEEPER)
    one.spawn(f"PYTHONPATH={CHECKOUT} exec {sys.executable} /run/enforcer.keeper.main.py >>/run/keeper.log 2>&1")
    story.works(one, f"while ! test -e /run/loaded; do sleep 0.2; done; kill {keeper}", 120)
    story.works(one, "until grep -A9 'stays in' /run/keeper.log | grep -q 'is open'; do sleep 0.2; done")
    cluster.stop_daemon(one)
    cluster.ready(one, daemon=cluster.start_daemon(one))
    time.sleep(cluster.ttl_s + 2)  # a session that nobody renews has ended by now
    story.works(one, "dd if=/dev/urandom of=/run/ours/data bs=4k count=4 conv=fsync")
    assert {lease["liveness"] for lease in cluster.leases(two)} == {"live"}
    assert not one.run(f"mount {theirs} /run/m", 60).ok
    assert not two.run(f"mkdir -p /run/theirs && mount {two.device(cluster.ext4)} /run/theirs", 60).ok
    assert "enforcer store confirm" in " ".join(one.run(cluster.cli("status"), 120).out.split())
    refused = one.run(confirm, 120)
    assert refused.rc == 1 and "holds leases" in refused.err

    story.works(one, "umount /run/ours")
    story.works(two, "umount /run/m")
    cluster.wait_free(one, ours)
    stop(cluster, one)
    story.works(one, confirm, 120)
    cluster.ready(one, daemon=cluster.start(one))
    assert "cluster_change" not in cluster.ask(one, "status")
    nodes = pace.until(30, lambda: cluster.ask(one, "who")["nodes"], "node-1 does not appear in its new cluster")
    assert [node["node"] for node in nodes] == ["node-1"]
    story.works(one, f"mount {ours} /run/ours && test -s /run/ours/data")
