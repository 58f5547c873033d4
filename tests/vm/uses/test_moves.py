# SPDX-License-Identifier: GPL-2.0-or-later
"""With the default settings, a caller waits for a holder that is letting go, and for no other."""

from __future__ import annotations

import pytest

from tools.lab import pace
from tools.lab.ends import GATE_DOWN
from tools.lab.uses import moves
from tools.lab.uses.ways import MOUNT_POINT

pytestmark = pytest.mark.usefixtures("spoils")
TRY_ALL = """
import os, time
began, result = time.monotonic(), []
for disk in disks:
    try:
        os.open(disk, os.O_RDWR)
    except OSError as error:
        result.append(error.errno)
result = result, time.monotonic() - began
"""


def refusals(cluster, node):
    return [record for record in cluster.records(node) if record.get("effect") == "refuse"]


def test_fifty_moves_in_a_row_need_no_second_try(story, cluster):
    moves.move(story, story.part, 50)
    assert [refusals(cluster, node) for node in cluster.nodes] == [[], []]
    pace.until(30, lambda: not cluster.lab.etcd.records("/enforcer/lab/res/"), "a lease or a note stays")


def test_a_disk_in_use_is_refused_within_two_seconds_and_many_disks_cost_one_wait(story, cluster, one, two):
    def disks(node):
        parts = [f"{node.device(cluster.disk)}{number}" for number in (1, 2)]
        return [*parts, node.device(cluster.ext4), node.device(cluster.twin)]

    holder = one.spawn("exec sleep 600 " + " ".join(f"{3 + n}<>{disk}" for n, disk in enumerate(disks(one))))
    pace.until(30, lambda: len(cluster.leases(two)) == 4 or not holder.runs_after(0), lambda: cluster.leases(two))
    assert holder.runs_after(0), (holder.output(), refusals(cluster, one))
    # The emulator translates the code of a first refusal. The daemon takes that for a slow store, and waits longer.
    two.py(TRY_ALL, 60, disks=disks(two))
    during = pace.Watch()
    errors, took_s = two.py(TRY_ALL, 60, disks=disks(two))
    assert len(errors) == 4 and pace.judged(took_s, 2, during), (errors, took_s)

    since = cluster.now_ns(two)
    assert not two.run(f"mount -t ext4 {story.part(two)} {MOUNT_POINT}").ok
    record = cluster.only_record(two, since)
    assert record["holder"]["program"] == "bash" and record["reason"].endswith("the lease was taken by bash")
    assert pace.judged(record["latency_us"]["total"] / 1e6, 2, during)


def test_a_mirror_moves_whole_with_the_next_line(story, cluster, one, two):
    def members(node):
        return f"{node.device(cluster.disk)}1 {node.device(cluster.disk)}2"

    def md(node, command):
        return story.works(node, f"modprobe raid1; export MDADM_NO_UDEV=1; {command}", 120)

    md(one, f"mdadm -C /dev/md0 -R -l1 -n2 -e1.2 -z 16M --assume-clean {members(one)}")
    for here, there in (one, two), (two, one), (one, two):
        md(here, "mdadm --stop /dev/md0")
        assert "[UU]" in md(there, f"mdadm -A --run /dev/md0 {members(there)}; cat /proc/mdstat").out


def test_a_mount_from_before_the_gate_moves_with_the_next_line(story, cluster, one, two):
    one.run(GATE_DOWN, 120, check=True)
    story.works(one, f"mount -t ext4 {story.part(one)} {MOUNT_POINT}")
    cluster.ready(one, daemon=cluster.start(one))
    pace.until(60, lambda: cluster.leases(two), "the mount gets no lease")
    story.works(one, f"umount {MOUNT_POINT}")
    story.works(two, f"mount -t ext4 {story.part(two)} {MOUNT_POINT}")
