# SPDX-License-Identifier: GPL-2.0-or-later
"""A command under a lease, on two nodes with the kernel's own gate: one link is cut, and the command is dead before the
other node runs it.

Each node writes down when the command ran, by its own boot clock. The test's clock joins the two: a node's clock was
read between two moments of it. What lies in between is counted against the claim.

CI tries the same with real daemons and a real etcd, in tests/stores/leases/test_lease_run.py.
"""

from __future__ import annotations

import shlex
import time

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node

pytestmark = pytest.mark.disruptive

STAMPS = "/run/stamps"
WRITER = f"""
import time
with open("{STAMPS}", "a", buffering=1) as stamps:
    while True:
        stamps.write(str(time.clock_gettime_ns(time.CLOCK_BOOTTIME)) + "\\n")
        time.sleep(0.02)
"""


def run_job(cluster: Cluster, node: Node) -> None:
    command = f"lease run --wait 600 job -- /usr/bin/python3 -c {shlex.quote(WRITER)}"
    node.spawn(f"rm -f {STAMPS}; {cluster.cli(command)} >/run/lease.log 2>&1")


def stamps(node: Node) -> list[int]:
    """When the command ran there, in nanoseconds of the node's boot clock."""
    return [int(line) for line in node.run(f"cat {STAMPS} 2>/dev/null").out.split("\n")[:-1]]


def offsets(cluster: Cluster, node: Node) -> tuple[int, int]:
    """What has to be added to the node's clock to get the test's own: at least, and at most."""
    before = time.monotonic_ns()
    there = cluster.now_ns(node)
    return before - there, time.monotonic_ns() - there


def test_a_command_is_dead_before_the_other_side_of_a_cut_link_runs_it(
    promising: Node, two: Node, cluster: Cluster
) -> None:
    one = promising
    run_job(cluster, one)
    pace.until(30, lambda: stamps(one), "the command does not run")
    (lease,) = cluster.ask(two, "lease-list")["leases"]
    assert (lease["name"], lease["holder"]["node"], lease["guarantee"]) == ("job", "node-1", "cut")
    run_job(cluster, two)
    one.link(False)
    pace.until(cluster.ttl_s + 30, lambda: stamps(two), "the other node does not take over")
    ended, began = stamps(one)[-1] + offsets(cluster, one)[1], stamps(two)[0] + offsets(cluster, two)[0]
    assert ended < began, f"{(ended - began) / 1e9:.1f} s too late"
    pace.until(10, lambda: "was lost" in one.run("cat /run/lease.log").out, "the user is not told")
    one.link(True)
    time.sleep(1)
    assert stamps(one)[-1] + offsets(cluster, one)[0] < began
    released = cluster.ask(two, "lease-release", name="job")
    assert released == {"name": "job", "lost": False}
    assert two.name not in cluster.alarms()
