# SPDX-License-Identifier: GPL-2.0-or-later
"""Writers from before the gate that its counts cannot show, and counts that have no writer."""

from __future__ import annotations

import pytest

from tools.lab import pace
from tools.lab.cluster import CHECKOUT
from tools.lab.ends import GATE_DOWN

pytestmark = pytest.mark.disruptive

DATABASE = "exec 3<>{}; while sleep 1; do echo x | dd conv=fsync status=none >&3; done"
# It opens the disk when the gate counts, and does not enforce yet. A later open could get a lease before the daemon
# adopts its leases, and an adopted lease goes only after a look anyway.
CONNECTS = "until test -e /sys/fs/bpf/enforcer/maps; do sleep 0.02; done; exec sleep 3600 3<>{}"
WRITE = "dd if=/dev/zero of={} count=1 oflag=direct"
MAPS_AND_CLOSES = """
import mmap, os, sys, time
memory = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 4096)
os.closerange(3, 64)
print("mapped", flush=True)
while True:
    time.sleep(1)
    if os.path.exists("/run/write"):
        memory[0] ^= 1
        memory.flush()
"""
CHECKS_PERMISSION = """
import contextlib, os
with open(path, "r+b"), contextlib.suppress(OSError):
    os.setxattr(path, "no.such", b"")
result = None
"""
OTHERS_SEE_A_USE = """
import os, sys
sys.path.insert(0, checkout)
from pathlib import Path
from enforcer.keeper.watchdog_feeding import has_guarded_use
from enforcer.kernel.tables import open_pinned
from enforcer.model.disks.resource import DevNum
from enforcer.storage.disk_access import DiskAccess
from enforcer.daemon.offline.lun_keys import is_claimed
pins, number = Path("/sys/fs/bpf/enforcer"), os.stat(path).st_rdev
dev = DevNum(os.major(number), os.minor(number))
result = [has_guarded_use(open_pinned(pins)), is_claimed(DiskAccess(), pins, dev)]
"""
READS_AGAIN = """
import os, subprocess, sys
sys.path.insert(0, checkout)
from enforcer.model.disks.resource import DevNum
from enforcer.storage.usage import scan as usage
def left(path):
    number = os.stat(path).st_rdev
    return [each.describe() for each in usage.recheck(found[DevNum(os.major(number), os.minor(number))])]
with open(opened, "r+b"):
    found = usage.scan()
    result = [left(mounted), left(opened)]
subprocess.run(["umount", mounted], check=True)
result += [left(mounted), left(opened)]
"""


def test_an_older_mount_with_mmp_admits_the_next_program_and_its_finding_ends_with_it(story, cluster, one, two):
    mounted, opened = one.device(cluster.ext4), one.device(cluster.xfs)
    story.works(one, GATE_DOWN, 120)
    story.works(one, f"mkfs.ext4 -qFF -O mmp {mounted} && mkdir -p /run/older && mount {mounted} /run/older", 120)
    cluster.ready(one, 300, cluster.start_daemon(one))
    story.works(one, f": 3<>{mounted}")
    assert not two.run(f": 3<>{two.device(cluster.ext4)}").ok
    mount, file, *ended = one.py(READS_AGAIN, 120, mounted=mounted, opened=opened, checkout=str(CHECKOUT))
    assert mount == ["mounted at /run/older"] and file[0].startswith("open for writing by python")
    assert ended == [[""], [""]]
    cluster.wait_free(two, two.device(cluster.ext4))
    story.works(one, f"mkfs.ext4 -qFF {mounted}", 120)
    for disk in (cluster.ext4, cluster.xfs):
        cluster.wait_free(two, two.device(disk))


def test_a_check_of_the_permission_leaves_no_count_for_the_keeper_or_the_offline_commands(cluster, one):
    dev = one.device(cluster.ext4)
    holder = one.spawn(f"exec sleep 3600 3<>{dev}")
    pace.until(30, lambda: cluster.leases(one), holder.output)
    one.py(CHECKS_PERMISSION, path=dev)
    assert cluster.state_of(one, dev)["inflight"] == 1
    holder.kill()
    cluster.wait_free(one, dev)
    assert one.py(OTHERS_SEE_A_USE, 120, path=dev, checkout=str(CHECKOUT)) == [False, False]


def test_a_database_keeps_its_lease_when_its_connections_end(story, cluster, one, two):
    disk = cluster.ext4
    dev = one.device(disk)
    story.works(one, GATE_DOWN, 120)
    database = one.spawn(DATABASE.format(dev))
    connections = one.spawn(CONNECTS.format(dev))
    cluster.ready(one, 300, cluster.start_daemon(one))
    pace.until(30, lambda: cluster.leases(two), "the connections get no lease")
    mark = disk.mark()
    # By then the looks of the start are over, and later the release has been tried.
    pace.until(60, lambda: len(disk.writes_of(one, since=mark)) > 8, database.output)
    (lease,) = cluster.leases(two)
    assert lease["facts"].get("use") == "open", "the counted file has not hidden the older one"
    connections.kill()
    mark = disk.mark()
    intruder = two.spawn(f"while sleep 1; do {WRITE.format(two.device(disk))}; done")
    pace.until(60, lambda: len(disk.writes_of(one, since=mark)) > 12, database.output)
    assert disk.writes_of(two, since=mark) == []
    assert [each["token"] for each in cluster.leases(two)] == [lease["token"]], "it went, and was taken again"
    database.kill()
    pace.until(60, lambda: disk.writes_of(two, since=mark), intruder.output)
    intruder.kill()
    cluster.wait_free(two, two.device(disk))


def test_a_writer_that_no_list_shows_gets_its_lease_or_alarms_both_nodes(story, cluster, one, two):
    free, taken = disks = cluster.ext4, cluster.xfs
    story.works(one, GATE_DOWN, 120)
    one.put("/run/mapper.py", MAPS_AND_CLOSES)
    writers = [one.spawn(f"exec python3 /run/mapper.py {one.device(disk)}") for disk in disks]
    pace.until(60, lambda: all("mapped" in writer.output() for writer in writers), writers[0].output)
    cluster.ready(one, 300, cluster.start_daemon(one))
    other = two.spawn(f"exec sleep 3600 3<>{two.device(taken)}")
    pace.until(30, lambda: cluster.leases(two), other.output)

    def alarmed():
        return ["IN USE ON TWO NODES" in str(cluster.ask(node, "status")["warnings"]) for node in cluster.nodes]

    story.works(one, "touch /run/write")
    pace.until(60, lambda: all(alarmed()) and len(cluster.leases(two)) == 2, alarmed)
    marks = {disk.name: disk.mark() for disk in disks}
    assert not two.run(WRITE.format(two.device(free))).ok
    pace.until(30, lambda: all(disk.writes_of(one, since=marks[disk.name]) for disk in disks), "a use was ended")
    assert free.writes_of(two, since=marks[free.name]) == []
    for each in (*writers, other):
        each.kill()
    pace.until(60, lambda: not any(alarmed()) and not cluster.leases(two), lambda: cluster.leases(two))
