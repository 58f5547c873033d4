# SPDX-License-Identifier: GPL-2.0-or-later
"""A node that has lost the store and writes on is switched off by a fence agent, because another wants its LUN.

The agent on node-2 reaches nothing: it writes down what it was asked and waits for the test, which is the power switch.
The oracle of who wrote is the storage server's log.
"""

from __future__ import annotations

import pytest

from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node
from tools.lab.pace import until
from tools.lab.story import RefusedOrLate, Story
from tools.lab.uses import ways

pytestmark = pytest.mark.disruptive


AGENT = """#!/bin/sh
cat > /run/fence-asked
case "$(grep ^action= /run/fence-asked)" in
action=metadata) echo '<action name="off" />'; exit 0;;
action=off) cp /run/fence-asked /run/fence-off; while ! [ -e /run/is-off ]; do sleep 0.1; done; exit 0;;
action=status) [ -e /run/is-off ] && exit 2; exit 0;;
esac
exit 1
"""
FENCING = """
[fencing]
on_demand = true
[fencing.node-1]
agent = "/run/fence_switch"
options = { plug = "7" }
timeout = "5min"
"""
SETTINGS = "/etc/enforcer/enforcer.toml"
END_DAEMON = (
    "kill $(cat /run/enforcer/enforcerd.lock); while ! flock -n /run/enforcer/enforcerd.lock true; do sleep 0.1; done"
)
WRITER = "while echo x >> {point}/f && sync {point}/f; do sleep 0.1; done"


@pytest.fixture
def agent(cluster: Cluster, two: Node) -> None:
    """node-2 can have node-1 switched off."""
    two.put("/run/fence_switch", AGENT, 0o755)
    two.put(SETTINGS, two.get(SETTINGS).decode() + FENCING)
    two.run(END_DAEMON, check=True)
    cluster.start_daemon(two)
    cluster.ready(two)


def granted(cluster: Cluster, node: Node, since: int) -> list[str]:
    """What was done and permitted, by the records from number ``since`` on. Raises RefusedOrLate."""
    records = cluster.records(node)[since:]
    if failed := [r["reason"] for r in records if r["kind"] == "fence-failed"]:
        raise RefusedOrLate(failed[0])
    later = ("lease-gone", "mounted")  # they follow in the background
    return [r["kind"] for r in records if r.get("effect") != "refuse" and r["kind"] not in later]


@pytest.mark.ci
def test_a_node_that_writes_on_without_the_store_is_switched_off_and_then_taken_over(
    agent: None, story: Story, cluster: Cluster, one: Node, two: Node
) -> None:
    etcd, disk = cluster.lab.etcd, cluster.xfs
    assert etcd is not None
    story.works(one, f"mount -t xfs {one.device(disk)} {ways.MOUNT_POINT}")
    one.spawn(WRITER.format(point=ways.MOUNT_POINT))
    one.link(False)
    until(
        cluster.ttl_s + 10,
        lambda: "/enforcer/lab/node/node-1" not in etcd.records("/enforcer/lab/node/"),
        "the session of node-1 does not end",
    )
    began, asked = disk.mark(), len(cluster.records(two))
    taken = two.spawn(f"until mount -t xfs {two.device(disk)} {ways.MOUNT_POINT}; do sleep 0.2; done")
    until(30, lambda: two.run("test -e /run/fence-off").ok, "the agent was not started")
    assert two.get("/run/fence-off").decode().splitlines() == ["plug=7", "nodename=node-1", "action=off"]
    until(10, lambda: disk.writes_of(one, since=began), "node-1 does not write on")
    assert taken.wait(0) is None and not disk.writes_of(two, since=began), "nothing before the agent has proven it"
    assert granted(cluster, two, asked) == ["fence-run"]

    one.power_off()
    off = disk.mark()
    two.put("/run/is-off", "")
    assert taken.wait(30) == 0, taken.output()
    assert not disk.writes_of(one, since=off) and disk.writes_of(two, since=off)
    assert granted(cluster, two, asked) == ["fence-run", "fence-confirm", "mount"]
    late = two.run(cluster.cli("fence run node-1"))
    assert late.rc == 1 and "holds no lease that waits for its fencing" in late.err, late
    story.works(two, f"test -s {ways.MOUNT_POINT}/f && umount {ways.MOUNT_POINT}")
    cluster.wait_free(two, two.device(disk))
    assert two.name not in cluster.alarms()
