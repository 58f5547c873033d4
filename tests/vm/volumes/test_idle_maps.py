# SPDX-License-Identifier: GPL-2.0-or-later
"""The maps of a standby follow what the holder does to the group. The storage's log is the witness."""

from __future__ import annotations

import json

import pytest

from tools.lab import pace
from tools.lab.ends import DAEMON_KILLED
from tools.lab.uses.guest import MIB, Drive, Guest
from tools.lab.uses.volumes import POLICY

FILL = "mount /dev/vg/{} /run/m && head -c 1M /dev/urandom > /run/m/f && sync && md5sum < /run/m/f"
READ = "dd if=/dev/mapper/vg-{} of=/dev/null bs=4k count=1"
GROW = {"ext4": "resize2fs /dev/vg/x", "xfs": "xfs_growfs /run/m"}


def table(vg, node, volume):
    return vg.works(node, f"dmsetup table vg-{volume}")


def kinds(vg, node, volume):
    return {line.split()[2] for line in table(vg, node, volume).splitlines()}


def size(vg, node, volume):
    return int(vg.works(node, f"blockdev --getsize64 /dev/mapper/vg-{volume}"))


def until_error(vg, node, *volumes):
    for volume in volumes:
        pace.until(30, lambda v=volume: kinds(vg, node, v) == {"error"}, f"{volume} gets no error table")
        assert not vg.run(node, READ.format(volume)).ok


def keep_behind(vg, node):
    """Take LVM's lock as a command does, so that no map is reloaded until a caller has asked."""
    waits = "until [ -e /run/asked ]; do sleep 0.1; done; sleep 1"
    node.spawn(f"mkdir -p /run/lock/lvm; exec flock -x /run/lock/lvm/V_vg sh -c 'touch /run/locked; {waits}'")
    pace.until(30, lambda: vg.run(node, "test -e /run/locked").ok, "the lock is not taken")


@pytest.mark.parametrize("fstype", GROW)
def test_a_grown_volume_fails_over_by_mount_before_the_standby_has_followed(vg, one, two, fstype):
    vg.works(one, f"lvcreate -qy -L 304M -n x vg $A && mkfs.{fstype} -q /dev/vg/x")
    vg.works(two, "vgchange -qay vg")
    keep_behind(vg, two)
    written = vg.works(one, FILL.format("x"))
    vg.works(one, f"lvextend -qL +40M vg/x $B && {GROW[fstype]} && umount /run/m")
    assert size(vg, two, "x") == 304 << 20
    assert vg.works(two, "touch /run/asked; mount /dev/vg/x /run/m && md5sum < /run/m/f") == written
    assert vg.places_of(two, "x") == vg.places_of(one, "x")
    assert sum(int(lease["extents"].split("+")[1]) for lease in vg.leases()) == 344 << 11


def test_a_grown_volume_fails_over_by_the_open_of_qemu(vg, one, two):
    def starts_with(guest, node, mib):
        guest.start(node)
        nodes = guest.ask(node, "query-named-block-nodes")["return"]
        assert [each["image"]["virtual-size"] for each in nodes] == [mib << 20]

    vg.make("disk", mib=MIB)
    ((_, place),) = vg.places_of(one, "disk")
    drive = Drive(vg.disks[0], place.start, lambda _: "/dev/vg/disk")
    guest = Guest(vg, by_itself=False, drive=drive)
    keep_behind(vg, two)
    guest.start(one)
    vg.works(one, "lvextend -qL +4M vg/disk $B")
    guest.quit(one)
    # Only a QEMU that opens the disk for writing at once is asked about before it has learnt the size.
    info = "touch /run/asked; qemu-io -f raw -c length -c 'write 35M 4k' /dev/vg/disk"
    assert vg.works(two, info).startswith(f"{MIB + 4} MiB")
    starts_with(guest, two, MIB + 4)
    vg.works(two, "lvextend -qL +4M vg/disk $A")
    pace.until(30, lambda: size(vg, one, "disk") == (MIB + 8) << 20, "the idle map does not grow")
    guest.quit(two)
    starts_with(Guest(vg, by_itself=True, drive=drive), one, MIB + 8)


def test_the_standby_writes_nothing_during_a_snapshot_and_a_move_and_takes_over_afterwards(vg, cluster, one, two):
    vg.make("x")
    marks, written = vg.marks(), vg.works(one, FILL.format("x"))
    vg.works(one, "lvcreate -qs -L 4M -n snap vg/x $A")
    until_error(vg, two, "x")
    assert "is active on node-1" in vg.refused(two, "mount -t ext4 /dev/vg/x /run/m")
    vg.works(two, DAEMON_KILLED)
    assert not vg.run(two, "exec 3<>/dev/vg/x").ok
    cluster.ready(two, daemon=cluster.start_daemon(two))
    assert not [each for each in cluster.ask(two, "status")["findings"] if "dm-" in json.dumps(each)]
    vg.works(one, "lvremove -qy vg/snap")
    pace.until(30, lambda: kinds(vg, two, "x") == {"linear"}, "the map does not come back")

    move = one.spawn(vg.shell(one, "pvmove -q --interval +20 -n x $A $B"))
    until_error(vg, two, "x")
    assert move.wait(120) == 0
    vg.works(one, "vgreduce -q vg $A && pvremove -q $A")
    pace.until(30, lambda: vg.places_of(two, "x") == vg.places_of(one, "x"), "the map does not follow the move")
    assert vg.works(two, "dmsetup ls").count("vg-") == 1
    assert not vg.writes(two, marks)
    vg.works(one, "umount /run/m")
    assert vg.works(two, "mount /dev/vg/x /run/m && md5sum < /run/m/f") == written


def test_a_volume_with_a_snapshot_is_taken_over_by_a_refresh(vg, one, two):
    vg.make("x")
    written = vg.works(one, FILL.format("x"))
    vg.works(one, "lvcreate -qs -L 4M -n snap vg/x && umount /run/m && vgchange -qan vg")
    until_error(vg, two, "x")
    vg.wait_free()
    assert vg.refused(two, "mount -t ext4 /dev/vg/x /run/m").endswith("older than its group: lvchange --refresh vg/x")
    assert vg.works(two, "lvchange --refresh vg/x && mount /dev/vg/x /run/m && md5sum < /run/m/f") == written


def test_a_first_use_finds_a_volume_whose_group_has_left_its_disk(vg, one, two):
    vg.make("x")
    keep_behind(vg, two)
    written = vg.works(one, FILL.format("x"))
    vg.works(one, "pvmove -qi0 $A $B && vgreduce -q vg $A && pvremove -q $A && umount /run/m")
    assert vg.works(two, "touch /run/asked; mount /dev/vg/x /run/m && md5sum < /run/m/f") == written


def test_no_idle_map_gives_a_reader_the_data_of_another_volume(vg, cluster, one, two):
    vg.make("gone", "small", "named", "open", "audited")
    vg.works(one, "lvcreate -qy -i 2 -L 4M -n striped vg")
    vg.works(two, "lvchange -qay vg/striped")
    watch = POLICY.replace('"volumes"', '"watch"').replace("wwn-0x5000c5*", "lv:vg/audited") + 'mode = "audit"\n'
    vg.load_policy(two, watch + POLICY)
    two.spawn("exec sleep 900 3</dev/vg/open")
    before = {name: table(vg, two, name) for name in ("open", "audited")}
    vg.works(one, "lvremove -qy vg/open vg/audited vg/gone && lvreduce -qf -L 4M vg/small")
    vg.works(one, "lvrename -q vg/named other && lvcreate -qy -L 8M -n named vg && lvextend -qL +4M vg/striped")
    until_error(vg, two, "gone", "named")
    pace.until(30, lambda: [size(vg, two, v) >> 20 for v in ("small", "striped")] == [4, 8], "maps do not follow")
    data = vg.works(one, "head -c 8M /dev/urandom | tee /dev/vg/striped | md5sum; sync")
    assert vg.works(two, "md5sum < /dev/vg/striped") == data
    assert {name: table(vg, two, name) for name in before} == before
    vg.works(two, "lvchange --refresh vg/other && lvchange -qay vg/named && mount /dev/vg/other /run/m")


def test_a_table_that_a_dead_daemon_has_only_loaded_is_made_live(vg, one, two):
    vg.make("x")
    keep_behind(vg, two)
    vg.works(one, "lvextend -qL +4M vg/x $A")
    first = table(vg, two, "x").split()[3:]
    vg.works(two, f"dmsetup reload vg-x --table '0 {12 << 11} linear {' '.join(first)}'")
    assert int(vg.works(two, "touch /run/asked; exec 3<>/dev/vg/x; blockdev --getsize64 /dev/vg/x")) == 12 << 20
    assert not vg.works(two, "dmsetup table --inactive vg-x").strip()
