# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer selftest`` finds no hole in the whole gate."""

from __future__ import annotations

import sys

import pytest

from tools.lab import pace
from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.machines.vm import Node

LEFT = "losetup -a; ls -d /sys/block/md* /run/enforcer-selftest* /dev/.enf*; dmsetup ls | grep enf"
MANY_ARRAYS = b"""
import errno
from enforcer.kernel.selftest.access_methods import ACCESS_METHODS, AccessMethod, SelfTestTarget
from enforcer.model.disks.resource import DevNum

action = next(each.action for each in ACCESS_METHODS if each.name == "md array member")
unknown = AccessMethod("", action, errno.EAGAIN)  # the gate's answer to a member that it does not know
for _ in range(150):
    assert unknown.attempt(SelfTestTarget(b"", DevNum(4095, 1), b"", b"")) == errno.EAGAIN
"""


@pytest.mark.quick
def test_every_access_method_is_judged_refused_and_recorded_and_nothing_is_left(cluster: Cluster) -> None:
    for node in {node.kernel.version: node for node in reversed(cluster.nodes)}.values():  # once for each kernel
        finds_no_hole(cluster, node)


def finds_no_hole(cluster: Cluster, one: Node) -> None:
    since, before = cluster.now_ns(one), one.run(LEFT).out
    alarms = cluster.ask(one, "status")["counters"]["alarms"]
    code, found = cluster.selftest(one)
    assert [row for row in found["ways"] if not row["ok"]] == [] and code == 0
    absent = {row["way"] for row in found["ways"] if not row["present"]}
    assert absent == ({"fsmount into a namespace"} if found["kernel"].startswith("6.") else set())
    assert len(found["ways"]) == 21
    pace.until(20, lambda: one.run(LEFT).out == before, lambda: one.run(LEFT).out)
    assert [record for record in cluster.new_records(one, since, least=0) if record["effect"] != "permit"] == []
    assert cluster.ask(one, "status")["counters"]["alarms"] == alarms


@pytest.mark.quick
def test_no_disk_can_be_called_a_scratch_device(cluster: Cluster, one: Node) -> None:
    major, minor = map(int, one.run(f"stat -c '%Hr %Lr' {one.device(cluster.ext4)}").out.split())
    assert "no scratch device" in cluster.ask(one, "selftest", major=major, minor=minor, refuse=False)["error"]


def test_its_md_array_goes_away_each_time_also_where_dev_gets_no_new_nodes(one: Node) -> None:
    """On Linux 6.18.15, a process that ends an array through sysfs hangs now and then.

    On a kernel with the fix, only the part about /dev can fail.
    """
    inside = f"mount -t tmpfs none /dev && cd {CHECKOUT} && exec {sys.executable} -"
    one.run(f"modprobe md_mod && unshare -m sh -c '{inside}'", 60, stdin=MANY_ARRAYS, check=True)
    pace.until(20, lambda: not one.run("ls -d /sys/block/md*").out, "an array is left")
