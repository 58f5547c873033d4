# SPDX-License-Identifier: GPL-2.0-or-later
"""Mirrors on the multipath maps of a SAN whose nodes reserve what they lease. The array's record is the judge."""

from __future__ import annotations

from dataclasses import dataclass

import lab_zfs
import pytest
from lab_conditions import CONDITIONS
from lab_lives import LIVES
from lab_pools import Scene
from lab_run import Run

from tools.lab import pace
from tools.lab.san.array import Array, Volume
from tools.lab.san.fabric import ISCSI
from tools.lab.san.initiator import Initiator
from tools.lab.san.reserved import ReservedSan

# udev would assemble each array on both nodes. The manual says the same.
NO_ASSEMBLY = "mkdir -p /etc/mdadm; echo 'AUTO -all' > /etc/mdadm/mdadm.conf; modprobe raid1"
MD = {
    "create": "mdadm -C /dev/md0 -R -l1 -n2 -e1.2 --assume-clean $A $B; mkfs.ext4 -qF -E nodiscard /dev/md0",
    "begin": "mdadm --assemble /dev/md0 $A $B; mount /dev/md0 $M",
    "whole": "grep -F '[UU]' /proc/mdstat",
    "stop": "umount $M || true; udevadm settle; mdadm --stop /dev/md0",
}
ZFS = {
    "create": "zpool create -o cachefile=none -O mountpoint=$M tank mirror $A $B",
    "begin": "zpool import -f -d $A -d $B tank",
    "whole": "zpool list -Ho health tank | grep -x ONLINE",
    "stop": "zpool export tank",
}


@dataclass(frozen=True)
class Lun:
    """A volume of the array, with the log that a life asks a disk for."""

    array: Array
    volume: Volume

    @property
    def wwn(self):
        return int(self.volume.wwid.removeprefix("naa."), 16)

    def mark(self):
        return self.array.mark()

    def writes_of(self, node, since):
        return self.array.writes(self.volume, node, since=since)


def _map(_node, lun):
    return Initiator.device(lun.volume)


@pytest.fixture(scope="module")
def machines(request):
    with ReservedSan(request.config.getoption("--kernel"), save=not request.config.getoption("--no-save")) as made:
        made.used = False
        yield made


@pytest.fixture
def san(machines):
    if machines.used:
        machines.anew()
    machines.used = True
    for node in machines.nodes:
        node.run(NO_ASSEMBLY, check=True)
    return machines


def _luns(san, count, mib):
    volumes = [san.array.create(f"member{n}", ISCSI, mib, lun=n + 2) for n in range(count)]
    for initiator in san.initiators.values():
        initiator.rescan(ISCSI)
    for initiator in san.initiators.values():
        for volume in volumes:
            initiator.wait_for(volume)
    return [Lun(san.array, volume) for volume in volumes]


def _running(san, commands):
    """node-1 runs a mirror, and writes to it all the time."""
    if commands is ZFS:
        lab_zfs.furnish(san)
    s = Scene(san, _luns(san, 2, 96), _map)
    s.works(s.one, f"{commands['create']}; {commands['stop']}")
    s.wait_holders()
    s.works(s.one, f"{commands['begin']}; echo synced > $M/f; sync $M/f")
    assert {lease["guarantee"] for lease in s.leases().values()} == {"reservation"}
    s.one.spawn("while :; do date > /run/pool/busy; sync /run/pool/busy; sleep 0.2; done")
    return s


def _roles(san, lun):
    return {member["node"]: member["role"] for member in san.roster(lun.volume)}


def _stays_alone(s, marks):
    """Wait until node-1 has heard of its eviction. By then it has tried to write."""
    pace.until(60, lambda: any("evicted" in r.get("reason", "") for r in s.cluster.records(s.one)), "no alarm")
    assert s.one not in s.writers(marks)


@pytest.mark.parametrize("name", ["md", "zfs-mirror"])
def test_a_mirror_lives_on_multipath_maps(san, name):
    life = LIVES[name]
    CONDITIONS["plain"](Run(san, life, _luns(san, life.disks, life.mib), _map))
    assert san.alarms() == {}


@pytest.mark.parametrize("commands", [MD, ZFS], ids=["md", "zfs"])
def test_a_mirror_is_taken_over_by_reservation_with_nobody_typing(san, commands):
    s = _running(san, commands)
    s.one.pause()
    s.works(s.two, f"until (set -e; {commands['begin']}); do sleep 1; done")
    marks = s.mark()
    s.works(s.two, f"{commands['whole']}; grep -x synced $M/f; echo new > $M/g; sync $M/g")
    assert s.holders() == dict.fromkeys(("A", "B", "pool"), s.two.name)
    s.one.resume()
    _stays_alone(s, marks)


@pytest.mark.parametrize(
    ("commands", "look", "take"),
    [
        (MD, "mdadm --incremental --export $A --offroot --config=partitions", MD["begin"]),
        (ZFS, "zpool import -d $A -d $B", "zpool import -f -d $A -d $B -a"),
    ],
    ids=["md", "zfs"],
)
def test_a_probe_of_a_pool_evicts_nobody_and_its_start_does(san, commands, look, take):
    s = _running(san, commands)
    s.one.link(False)
    pace.until(60, lambda: {x["liveness"] for x in san.leases(s.two)} == {"preemptible"}, "node-1 stays", every_s=1)
    since = san.now_ns(s.two)
    s.works(s.two, f"{{ {look}; }} || true")
    assert "starts no takeover" in san.new_records(s.two, since)[0]["reason"]
    assert [_roles(san, lun) for lun in s.disks.values()] == [{"node-1": "writer"}] * 2
    s.works(s.two, f"{take}; grep -x synced $M/f")  # the holder works, so it may have dropped the member it lost first
