# SPDX-License-Identifier: GPL-2.0-or-later
"""A paused node is confirmed as fenced, loses some disks, and runs again. The storage's log judges who writes."""

from __future__ import annotations

import time
from dataclasses import dataclass

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.machines.disk import SharedDisk
from tools.lab.machines.vm import Spawned
from tools.lab.uses.volumes import Group, Place, touches

pytestmark = pytest.mark.disruptive

MIB = 1 << 20
QUIET_S = 8
# The writers go on after an error, so only the product can silence them.
TO_FILE = "while :; do echo x >> /run/{0}/f; sync /run/{0}/f; sleep 0.2; done 2>/dev/null"
TO_DEVICE = (
    "exec 9<>{0}; while :; do dd if=/dev/zero bs=4k count=1 conv=fsync status=none >&9; sleep 0.2; done 2>/dev/null"
)
TAKEN = ("mount", "raw", "partition", "raw volume", "btrfs volume")
KEPT = ("other partition", "other volume")


@dataclass(frozen=True)
class Resumed:
    """``places``: the bytes of each use on node-1. ``writers``: its programs."""

    cluster: Cluster
    vg: Group
    places: dict[str, list[Place]]
    writers: dict[str, Spawned]

    @property
    def disks(self) -> tuple[SharedDisk, ...]:
        return self.cluster.disk, self.cluster.ext4, self.cluster.xfs, self.cluster.twin

    def marks(self) -> dict[str, int]:
        return {disk.name: disk.mark() for disk in self.disks}

    def writing(self, marks: dict[str, int]) -> set[str]:
        """Name the uses of node-1 whose bytes it has written since."""
        one = self.cluster.nodes[0]
        writes = [(disk.name, each) for disk in self.disks for each in disk.writes_of(one, since=marks[disk.name])]
        return {name for name, places in self.places.items() if any(touches(write, places) for write in writes)}

    def stops(self) -> list[str]:
        found = self.cluster.ask(self.cluster.nodes[0], "status").get("findings", ())
        return [each["message"] for each in found if each["code"] == "taken-over"]


def in_use(cluster: Cluster) -> Resumed:
    """Let node-1 write by each kind of use."""
    one = cluster.nodes[0]
    vg = Group(cluster)
    for node in cluster.nodes:
        vg.furnish(node)
    vg.works(one, "modprobe btrfs; wipefs -qa $A && vgcreate -qy -s 1M vg $A")
    vg.works(one, "lvcreate -qy -L 128M -n pool vg && mkfs.btrfs -qf /dev/vg/pool")
    vg.make("raw", "kept", mib=32)
    lun = one.device(cluster.disk)
    mounts = {
        "mount": "$B",
        "partition": f"{lun}1",
        "other partition": f"{lun}2",
        "btrfs volume": "/dev/vg/pool",
        "other volume": "/dev/vg/kept",
    }
    commands = {"raw": TO_DEVICE.format(one.paths(cluster.twin)[0]), "raw volume": TO_DEVICE.format("/dev/vg/raw")}
    for name, device in mounts.items():
        point = name.replace(" ", "-")
        vg.works(one, f"mkdir /run/{point} && mount {device} /run/{point}")
        commands[name] = TO_FILE.format(point)
    places = {
        "mount": [(cluster.ext4.name, range(64 * MIB))],
        "raw": [(cluster.twin.name, range(96 * MIB))],
        "partition": [(cluster.disk.name, range(MIB, 129 * MIB))],
        "other partition": [(cluster.disk.name, range(129 * MIB, 193 * MIB))],
        "raw volume": vg.places_of(one, "raw"),
        "btrfs volume": vg.places_of(one, "pool"),
        "other volume": vg.places_of(one, "kept"),
    }
    return Resumed(cluster, vg, places, {name: one.spawn(command) for name, command in commands.items()})


@pytest.fixture(scope="module")
def resumed(cluster: Cluster) -> Resumed:
    """node-2 keeps the partition. It has left all other disks again when node-1 resumes."""
    one, two = cluster.nodes
    site = in_use(cluster)
    marks, boot_id = site.marks(), one.boot_id
    pace.until(90, lambda: site.writing(marks) == {*TAKEN, *KEPT}, lambda: site.writing(marks))
    one.pause()
    try:
        pace.until(90, lambda: {x["liveness"] for x in cluster.leases(two)} == {"stranded"}, "node-1 stays live")
        site.vg.works(two, cluster.cli(f"fence confirm node-1 --boot-id {boot_id} --yes"))
        site.vg.works(two, f"mount {two.device(cluster.disk)}1 /run/m")
        site.vg.works(two, "mkdir /run/other && mount $B /run/other && umount /run/other")
        for device in (two.paths(cluster.twin)[0], "/dev/vg/raw", "/dev/vg/pool"):
            site.vg.works(two, f"/run/attempt open {device}")
        pace.until(60, lambda: sum(x["holder"]["node"] == "node-2" for x in cluster.leases(two)) == 1, "leases stay")
    finally:
        one.resume()
    pace.until(90, lambda: len(site.stops()) >= len(TAKEN), site.stops)
    return site


def test_the_uses_of_the_lost_leases_stop_and_those_beside_them_go_on(resumed: Resumed) -> None:
    marks = resumed.marks()
    pace.until(60, lambda: resumed.writing(marks) >= {*KEPT}, lambda: resumed.writing(marks))
    time.sleep(QUIET_S)
    resumed.vg.run(resumed.cluster.nodes[0], "sync")
    assert resumed.writing(marks) == {*KEPT}


def test_status_and_the_audit_log_report_each_stop_also_after_a_restart(resumed: Resumed, cluster: Cluster) -> None:
    one = cluster.nodes[0]
    stops = resumed.stops()
    assert len(stops) >= len(TAKEN)
    assert all(each.endswith("its lease was taken over, so its uses here are stopped") for each in stops), stops
    assert set(stops) <= {record["reason"] for record in cluster.records(one) if record["kind"] == "alarm"}
    cluster.stop_daemon(one, "KILL")
    cluster.start_daemon(one)
    pace.until(120, lambda: resumed.stops() == stops, resumed.stops)


def test_the_stop_ends_with_the_uses_and_what_was_cut_writes_nothing_at_its_end(resumed: Resumed) -> None:
    cluster, marks = resumed.cluster, resumed.marks()
    one, two = cluster.nodes
    for name in TAKEN:
        resumed.writers[name].kill()
    resumed.vg.works(one, "for at in mount partition btrfs-volume; do until umount /run/$at; do sleep 1; done; done")
    pace.until(60, lambda: not resumed.stops(), resumed.stops)
    assert resumed.writing(marks) <= {*KEPT, "partition"}  # ext4 writes its superblock, and only a map can be cut alone
    pace.until(60, lambda: len(one.paths(cluster.twin)) == 2 and one.paths(cluster.ext4), "the disks do not come back")
    partition = f"blockdev --getro {one.device(cluster.disk)}1"
    pace.until(60, lambda: one.run(partition).out.strip() == "0", "the partition stays read-only")
    tables = "dmsetup table vg-raw; dmsetup table vg-pool"
    pace.until(60, lambda: resumed.vg.works(one, tables).count("linear") == 2, lambda: resumed.vg.works(one, tables))
    resumed.vg.works(two, "echo new > /run/m/g && sync /run/m/g")
