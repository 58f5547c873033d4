# SPDX-License-Identifier: GPL-2.0-or-later
"""Readers share a lease, keep writers out, and write nothing: the storage's own log is the witness."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tools.lab import pace
from tools.lab.cluster import PATIENCE, Cluster
from tools.lab.ends import DAEMON_KILLED
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways

pytestmark = pytest.mark.disruptive
DIR = ways.MOUNT_POINT
MKFS = {"ext4": "mkfs.ext4 -qF", "xfs": "mkfs.xfs -qf", "btrfs": "modprobe btrfs && mkfs.btrfs -qf"}
NO_REPLAY = {"ext4": "noload", "xfs": "norecovery", "btrfs": "rescue=nologreplay"}
BESIDE = "read_beside_writer = true\n"
# What the writer does last, before its power goes. A frozen filesystem has written its orphans out.
BEFORE_CRASH = {
    "dirty journal": f"dd if=/dev/zero of={DIR}/late bs=4k count=4 conv=fsync status=none",
    "orphans": f"exec 9>{DIR}/orphan && echo x >&9 && rm {DIR}/orphan && fsfreeze -f {DIR}",
}


class Pair:
    """Both nodes and one LUN. Commands know the LUN as $D, and the two partitions of another as $P1 and $P2."""

    def __init__(self, cluster: Cluster, story: Story) -> None:
        self.cluster, self.story, self.lun = cluster, story, cluster.xfs
        self.one, self.two = cluster.nodes[:2]
        self.names = {node.name: (node.device(self.lun), node.device(cluster.disk)) for node in cluster.nodes}

    def shell(self, node: Node, command: str) -> str:
        lun, disk = self.names[node.name]
        return f"D={lun} DISK={disk} P1={disk}1 P2={disk}2; {command}"

    def works(self, node: Node, command: str) -> str:
        return self.story.works(node, self.shell(node, command), 120).out

    def fails(self, node: Node, command: str) -> None:
        outcome = node.run(self.shell(node, command), 60)
        assert not outcome.ok, (command, outcome)
        assert not outcome.timed_out, (command, outcome)

    def refusal(self, node: Node, command: str) -> dict[str, str]:
        before = self.cluster.now_ns(node)
        self.fails(node, command)
        return [record for record in self.cluster.new_records(node, before) if record["effect"] == "refuse"][-1]

    def rule(self, key: str = "") -> None:
        for node in self.cluster.nodes:
            node.put("/run/policy.d/10-san.toml", self.cluster.policy.replace(PATIENCE, key))
            assert "generation" in self.cluster.ask(node, "policy-reload")

    def leases(self) -> list[tuple[str, str]]:
        return sorted((lease["holder"]["node"], lease["mode"]) for lease in self.cluster.leases(self.one))

    def free(self) -> None:
        pace.until(30, lambda: not self.leases(), self.leases)

    def make(self, fstype: str) -> None:
        self.works(self.one, f"wipefs -qa $D && {MKFS[fstype]} $D && mount -t {fstype} $D {DIR}")
        self.works(self.one, f"echo data >{DIR}/file && umount {DIR} && mount -t {fstype} $D {DIR}")
        self.works(self.two, f"modprobe {fstype}")

    def end_writer(self) -> None:
        self.works(self.one, f"umount {DIR}")
        self.free()

    def crash(self, last: str, copy: Path) -> None:
        """Leave the LUN as it was just after the writer's last command."""
        writer = self.one.spawn(f"{last} && echo done && exec sleep 600")
        pace.until(30, lambda: "done" in writer.output(), writer.output)
        subprocess.run(["cp", "--sparse=always", self.lun.image, copy], check=True)
        self.one.run(f"fsfreeze -u {DIR}")
        writer.kill()
        writer.wait()
        self.end_writer()
        subprocess.run(["cp", "--sparse=always", copy, self.lun.image], check=True)
        copy.unlink()

    def writes(self, since: int, *nodes: Node) -> list[object]:
        return [write for node in nodes or self.cluster.nodes for write in self.lun.writes_of(node, since=since)]


@pytest.fixture
def pair(cluster: Cluster, story: Story) -> Iterator[Pair]:
    made = Pair(cluster, story)
    made.rule()
    yield made
    for node in cluster.nodes:
        made.works(node, f"while umount -q {DIR}; do :; done; blockdev --setrw $D $DISK $P1 $P2")
    made.free()
    assert cluster.alarms() == {}
    assert not [r for node in cluster.nodes for r in cluster.records(node) if "IN USE" in str(r)]


@pytest.mark.parametrize("state", ["clean", *BEFORE_CRASH])
@pytest.mark.parametrize("fstype", MKFS)
def test_two_nodes_read_and_neither_writes(pair: Pair, fstype: str, state: str, tmp_path: Path) -> None:
    pair.make(fstype)
    if state == "clean":
        pair.end_writer()
    else:
        pair.crash(BEFORE_CRASH[state], tmp_path / "image")
    mark = pair.lun.mark()
    replays = state == "dirty journal" or (fstype, state) == ("xfs", "orphans")
    for node in (pair.one, pair.two):
        pair.works(node, "blockdev --setro $D")
    if replays:
        pair.fails(pair.one, f"mount -t {fstype} -o ro $D {DIR}")
        first = second = f"mount -t {fstype} -o ro,{NO_REPLAY[fstype]} $D {DIR}"
    else:  # mount(8) tries it writable first
        first, second = f"mount -t {fstype} $D {DIR}", f"/run/attempt fsconfig $D {DIR} {fstype} ro >&2"
    if (fstype, state) == ("ext4", "orphans"):  # on a writable device, this mount cleans them up
        first = f"mount -t ext4 -o ro,noload $D {DIR}"
    assert pair.works(pair.one, f"{first} && cat {DIR}/file") == "data\n"
    assert pair.works(pair.two, f"{second} && cat {DIR}/file") == "data\n"
    assert pair.leases() == [("node-1", "PR"), ("node-2", "PR")]
    for node in (pair.one, pair.two):
        pair.works(node, f"sync && umount {DIR}")
    assert pair.writes(mark) == []
    if state != "clean" and (replays or fstype == "ext4"):  # a writable device is still recovered, by one node alone
        pair.free()
        pair.works(pair.two, f"blockdev --setrw $D && mount -t {fstype} -o ro $D {DIR}")
        assert pair.leases() == [("node-2", "EX")]
        pair.works(pair.two, f"umount {DIR}")
        assert pair.writes(mark, pair.two)


@pytest.mark.parametrize("fstype", MKFS)
def test_a_rule_lets_a_reader_in_beside_a_writer(pair: Pair, fstype: str) -> None:
    pair.make(fstype)
    mark = pair.lun.mark()
    mount = f"mount -t {fstype} -o ro,{NO_REPLAY[fstype]} $D {DIR}"
    remedy = pair.refusal(pair.two, mount)["remedy"]
    assert f"blockdev --setro {pair.names[pair.two.name][0]}, set read_beside_writer = true" in remedy
    pair.rule(BESIDE)
    pair.fails(pair.two, mount)
    pair.works(pair.two, "blockdev --setro $D")
    pair.works(pair.two, f"/run/attempt fsconfig $D {DIR} btrfs ro" if fstype == "btrfs" else mount)
    assert pair.works(pair.two, f"cat {DIR}/file") == "data\n"
    pair.works(pair.one, f"cp -r /etc/apt {DIR}/ && sync")
    pair.two.run(f"ls -lR {DIR}; sync")
    assert pair.leases() == [("node-1", "EX")]
    assert "TWO NODES" not in str(pair.cluster.ask(pair.two, "who"))
    pair.end_writer()
    assert "may have seen another node's writes" in pair.refusal(pair.two, "blockdev --setrw $D")["reason"]
    pair.fails(pair.two, f"mount -o remount,rw {DIR}")
    pair.works(pair.one, f"mount -t {fstype} $D {DIR}")  # the reader excludes nobody
    pair.works(pair.two, f"umount {DIR}")
    assert pair.writes(mark, pair.two) == []


def test_a_reader_keeps_writers_out_and_becomes_one_only_when_it_is_alone(pair: Pair) -> None:
    one, two, disk = pair.one, pair.two, pair.cluster.disk
    mark = disk.mark()
    pair.works(one, f"blockdev --setro $DISK && mount -o ro $P1 {DIR}")
    pair.fails(two, "/run/attempt open $DISK")
    assert "blockdev --setro" in pair.refusal(two, f"mount -o ro $P1 {DIR}")["remedy"]
    pair.works(two, f"blockdev --setro $P1 && mount -o ro $P1 {DIR}")
    for command in ("blockdev --setrw $DISK", "/run/attempt setrw32 $DISK", f"mount -o remount,rw {DIR}"):
        pair.fails(one, command)
    for command in ("/run/attempt open $P1", "/run/attempt open $DISK", "blockdev --setrw $P1"):
        pair.fails(two, command)
    for command in ("fstrim", "xfs_io -r -x -c shutdown"):
        assert "Read-only file system" in two.run(f"{command} {DIR}").err
    pair.works(two, f"mount -o remount,ro,noatime {DIR} && umount {DIR}")
    pair.cluster.wait_free(two, pair.story.part(two))
    assert [write for node in (one, two) for write in disk.writes_of(node, since=mark)] == []
    pair.works(one, f"blockdev --setrw $DISK && mount -o remount,rw {DIR} && touch {DIR}/new")
    assert pair.leases() == [("node-1", "EX")]
    pair.fails(two, f"mount -o ro $P1 {DIR}")


def test_a_mount_without_its_journal_never_becomes_writable(pair: Pair) -> None:
    pair.works(pair.one, f"blockdev --setro $P1 && mount -o ro,noload $P1 {DIR}")
    assert "without its journal" in pair.refusal(pair.one, "blockdev --setrw $P1")["reason"]


def test_all_members_must_be_read_only(pair: Pair) -> None:
    one = pair.one
    pair.works(
        one, "wipefs -qa $D $P2; mkfs.ext4 -qF -O journal_dev -b 4096 $P2 && mkfs.ext4 -qF -b 4096 -J device=$P2 $D"
    )
    pair.free()
    pair.works(one, f"blockdev --setro $D && mount -t ext4 -o ro $D {DIR}")
    assert pair.leases() == [("node-1", "EX")] * 2
    pair.works(one, f"umount {DIR}")
    pair.free()
    marks = pair.lun.mark(), pair.cluster.disk.mark()
    pair.works(one, f"blockdev --setro $P2 && mount -t ext4 -o ro $D {DIR}")
    assert pair.leases() == [("node-1", "PR")] * 2
    pair.fails(one, "blockdev --setrw $D")
    pair.fails(one, "blockdev --setrw $P2")
    pair.works(one, f"umount {DIR}")
    assert pair.writes(marks[0]) + list(pair.cluster.disk.writes_of(one, since=marks[1])) == []


def test_a_device_whose_driver_turns_writable_stays_read_only_and_a_restart_keeps_the_reader(pair: Pair) -> None:
    """A map stands for a LUN that the array makes writable. Its table is loaded before the mount, and resumed later."""
    two, cluster = pair.two, pair.cluster
    table = '--table "0 $(blockdev --getsz $P1) linear $P1 0"'
    pair.works(two, f"modprobe dm_mod; dmsetup --noudevsync create -r m {table} && dmsetup load m {table}")
    mark = cluster.disk.mark()
    pair.works(two, f"dmsetup mknodes m && mount -t ext4 -o ro /dev/mapper/m {DIR}")
    pair.works(two, "mkdir -p /run/r && mkfs.ext4 -qF $D && blockdev --setro $D && mount -o ro $D /run/r")
    pair.works(two, f"kill -STOP $(pgrep -f '[e]nforcer.keeper.main'); {DAEMON_KILLED}")
    assert pair.works(two, "dmsetup --noudevsync resume m && blockdev --getro /dev/mapper/m") == "1\n"
    pair.fails(two, "blockdev --setrw /dev/mapper/m")
    for command in (f"mount -o remount,rw {DIR}", "blockdev --setrw $D", "/run/attempt open $D"):
        pair.fails(two, command)
    daemon = cluster.start_daemon(two)
    pair.works(two, "kill -CONT $(pgrep -f '[e]nforcer.keeper.main')")
    cluster.ready(two, daemon=daemon)
    assert pair.leases() == [("node-2", "EX"), ("node-2", "PR")]
    pair.works(two, f"umount /run/r {DIR}")
    assert pair.works(two, "blockdev --setrw /dev/mapper/m && blockdev --getro /dev/mapper/m") == "0\n"
    pair.works(two, "dmsetup --noudevsync remove m")
    assert list(cluster.disk.writes_of(two, since=mark)) == []


def test_a_reader_that_is_cut_off_strands_nobody_and_alarms_nobody(pair: Pair) -> None:
    one, two = pair.one, pair.two
    pair.make("xfs")
    pair.end_writer()
    mark = pair.lun.mark()
    pair.works(two, f"blockdev --setro $D && mount -t xfs -o ro $D {DIR}")
    pair.fails(one, f"mount -t xfs $D {DIR}")
    two.link(False)
    pace.until(60, lambda: pair.cluster.leases(one)[0]["liveness"] != "live", pair.leases)
    pair.works(one, f"mount -t xfs $D {DIR} && echo more >{DIR}/file && umount {DIR}")
    pair.works(one, f"mount -t xfs $D {DIR}")
    two.link(True)
    pair.cluster.ready(two)
    pair.cluster.stop_daemon(two)
    pair.cluster.ready(two, daemon=pair.cluster.start_daemon(two))
    pair.works(one, f"umount {DIR}")
    pair.free()
    assert "may have seen another node's writes" in pair.refusal(two, "blockdev --setrw $D")["reason"]
    pair.works(one, f"mount -t xfs $D {DIR}")
    assert pair.leases() == [("node-1", "EX")]
    pair.works(two, f"umount {DIR}")
    assert pair.writes(mark, two) == []
