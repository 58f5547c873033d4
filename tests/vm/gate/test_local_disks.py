# SPDX-License-Identifier: GPL-2.0-or-later
"""The kernel passes the mount of a local disk by itself, and asks wherever the daemon's answer could matter."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from enforcer.model.disks.resource import DevNum
from tools.lab import pace
from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.story import Story
from tools.lab.uses import ways

PID = "$(cat /run/enforcer/enforcerd.lock)"
RULE = "/run/policy.d/05-local.toml"
APIS = ("mount", "fsconfig")
READ = """
import os, sys
sys.path.insert(0, checkout)
from pathlib import Path
from enforcer.kernel.tables import open_pinned

tables, number = open_pinned(Path("/sys/fs/bpf/enforcer")), os.stat(dev).st_rdev
entry = tables.locals.get(os.major(number) << 20 | os.minor(number))
counts = [tables.changes.get(each) for each in entry.touching if each] if entry else []
result = bool(entry) and entry.changes == sum(each.count for each in counts if each)
"""
TRACE = """mkdir -p /run/trace && mount -t tracefs none /run/trace && cd /run/trace && echo 1 >options/record-tgid &&
echo 'f:opened bdev_open dev=bdev->bd_dev:u32' >dynamic_events && echo 1 >events/fprobes/opened/enable"""
# How each is made on the partition $P of the disk $D, its device, its removal, and whether its first mount asks.
STACKS = {
    "partition": ("true", "$P", "blockdev --rereadpt $D", False),
    "volume": ("vgcreate -q own $P; lvcreate -qy -Zn -L 8M -n v own", "/dev/mapper/own-v", "lvremove -qy own", False),
    "crypt": (
        "cryptsetup open --type plain -c aes-xts-plain64 -s 256 -d /dev/urandom $P own",
        "/dev/mapper/own",
        "cryptsetup close own",
        True,
    ),
    "array": ("mdadm -C /dev/md7 -R -l1 -n2 -e1.2 $P missing", "/dev/md7", "mdadm --stop /dev/md7", True),
    "loop": ("truncate -s 8M /run/image; losetup /dev/loop7 /run/image", "/dev/loop7", "losetup -d /dev/loop7", True),
}


class Local:
    """node-2, whose private disk no rule names."""

    def __init__(self, story: Story, cluster: Cluster) -> None:
        self.story = story
        self.cluster = cluster
        self.node = cluster.nodes[1]
        self.disk = self.node.device(cluster.private)

    def do(self, command: str) -> str:
        return self.story.works(self.node, command).out.strip()

    def is_read(self, dev: str) -> bool:
        return bool(self.node.py(READ, 60, checkout=str(CHECKOUT), dev=dev))

    def wait_read(self, dev: str) -> None:
        """Until the daemon has read the device as it is now. No mount helps it."""
        pace.until(30, lambda: self.is_read(dev), lambda: self.node.run("tail /run/enforcerd.log").out)

    def record(self, command: str) -> dict[str, Any]:
        """The only record of a command that mounts /run/m."""
        before = self.cluster.now_ns(self.node)
        self.do(f"{command} && umount /run/m")
        pace.until(20, lambda: self._mounts(before), "the mount has no record")
        (found,) = self._mounts(before)
        return found

    def _mounts(self, since_ns: int) -> list[dict[str, Any]]:
        """btrfs mounts itself twice in one call. The second time it joins its superblock, and that has a record."""
        found = (r for r in self.cluster.new_records(self.node, since_ns, least=0) if r["kind"] == "mount")
        return [r for r in found if not (r["fstype"] == "btrfs" and r["reason"].startswith("joins a superblock"))]

    def asks(self, dev: str, api: str = "mount", fstype: str = "ext4") -> bool:
        return bool(self.record(f"/run/attempt {api} {dev} /run/m {fstype}")["source"] != "guard")

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """The daemon is stopped, and so is the keeper, which would replace it."""
        keeper = self.do("pgrep -f '^[^ ]*python[^ ]* -m enforcer.keeper.main'")
        self.do(f"kill -STOP {keeper} {PID}")
        try:
            yield
        finally:
            self.do(f"kill -CONT {PID} {keeper}")

    def reload(self, rule: str) -> None:
        self.node.put(RULE, rule, 0o644)
        said = self.cluster.ask(self.node, "policy-reload")
        assert "generation" in said, said


@pytest.fixture
def local(story: Story, cluster: Cluster) -> Local:
    """With an ext4 on the whole disk, which the daemon has read."""
    made = Local(story, cluster)
    made.do(f"wipefs -qa {made.disk} && mkfs.ext4 -qF {made.disk}")
    made.wait_read(made.disk)
    return made


def test_a_local_disk_mounts_while_the_daemon_is_stopped_and_has_its_record(local: Local) -> None:
    group = "/sys/fs/cgroup/outer.slice/inner.mount"
    local.do(f"ln -sf {local.disk} /run/other-name")
    local.record("/run/attempt mount /run/other-name /run/m ext4")  # no record waits for the first, slow build id
    before = local.cluster.now_ns(local.node)
    with local.stopped():
        for api in (*APIS, "mount"):  # no mount makes the kernel forget
            local.do(f"timeout 5 /run/attempt {api} {local.disk} /run/m ext4 && umount /run/m")
        inside = f"echo $$ >{group}/cgroup.procs && exec mount -o ro,errors=remount-ro -t ext4 {local.disk} /run/m"
        local.do(f"mkdir -p {group} && timeout 5 sh -c '{inside}' && rmdir {group}")
        local.do(f"mkdir -p /run/second && timeout 5 /run/attempt mount {local.disk} /run/second ext4 ro")
        local.do("umount /run/m /run/second")
    records = local.cluster.new_records(local.node, before, least=5, timeout_s=20)
    assert [(r["effect"], r["source"]) for r in records] == [("permit", "guard")] * 5, records
    assert [r["caller"]["syscall"] for r in records[:3]] == ["mount", "fsconfig", "mount"]
    assert (records[3]["caller"]["unit"], records[3]["read_only"]) == ("inner.mount", True)
    assert records[3]["caller"]["cgroup"] == "/outer.slice/inner.mount"
    assert records[4]["target"] == "/run/second"

    asked, passed = local.record("/run/attempt mount /run/other-name /run/m ext4"), records[0]
    assert (asked["source"], passed["source_path"]) == ("policy", local.disk)
    assert asked.keys() == passed.keys()
    for key in ("reason", "rule", "default", "generation", "store", "device", "target", "fstype", "judged"):
        assert passed[key] == asked[key], key
    for key in ("uid", "comm", "exe", "build_id", "cgroup", "unit", "mount_ns", "syscall"):
        assert passed["caller"][key] == asked["caller"][key], key


def test_a_write_open_makes_the_kernel_forget_until_the_writer_has_gone(local: Local) -> None:
    writer = local.node.spawn(f"exec sleep 600 9<>{local.disk}")
    try:
        pace.until(10, lambda: local.node.run(f"ls -l /proc/*/fd/9 | grep -q {local.disk}$").ok, writer.output)
        assert writer.runs_after(3), "the daemon has had its quiet moment"
        assert all(local.asks(local.disk, api) for api in APIS)
    finally:
        writer.kill()
    local.wait_read(local.disk)
    assert not local.asks(local.disk)
    with local.stopped():
        local.do(f"/run/attempt open {local.disk}")
        assert not local.is_read(local.disk)


def test_a_write_below_and_a_new_device_with_the_number_make_it_forget(local: Local) -> None:
    part, mapped = f"{local.disk}1", "/dev/mapper/local"
    local.do(f"wipefs -qa {local.disk} && echo ,16M | sfdisk -q {local.disk} && mkfs.ext4 -qF {part}")
    local.wait_read(part)
    assert not local.asks(part)
    for change in (f"/run/attempt open {local.disk}", f"blockdev --rereadpt {local.disk}"):
        local.wait_read(part)
        with local.stopped():
            local.do(change)
            assert not local.is_read(part), change
    local.do(f"dmsetup create --noudevsync local --table '0 32768 linear {part} 0' && dmsetup mknodes")
    local.wait_read(mapped)
    assert not local.asks(mapped)
    with local.stopped():
        local.do(f"/run/attempt open {local.disk}")
        assert not local.is_read(mapped)
    local.do(f"dmsetup remove --retry --noudevsync local && wipefs -qaf {local.disk} && partx -d {local.disk}")


@pytest.mark.parametrize("stack", STACKS)
def test_the_daemon_opens_nothing_that_a_command_may_be_removing(local: Local, stack: str, spoils: None) -> None:
    """The kernel traces who opens which device. Of the daemon's opens, only those of whole disks are harmless."""
    make, dev, remove, first_mount_asks = STACKS[stack]
    names = f"set -e; export MDADM_NO_UDEV=1 DM_DISABLE_UDEV=1 D={local.disk} P={local.disk}1"
    local.do(f"wipefs -qa {local.disk}; modprobe -a dm-crypt raid1 loop; {TRACE}")
    local.do(f"{names}; echo ,24M | sfdisk -q $D; {make}; mkfs.ext4 -qF {dev}")
    dev = local.do(f"{names}; echo {dev}")
    if first_mount_asks:
        assert local.node.spawn("exec sleep 10").runs_after(4), "the daemon has had its quiet moment"
    else:
        local.wait_read(dev)
    threads = local.do(f"ls /proc/{PID}/task").split()
    opens = re.findall(r"-(\d+) +\( *(\S+)\).* dev=(\d+)", local.do("cat /run/trace/trace"))
    assert opens, "mkfs is in the trace"
    opened = {DevNum.from_kernel(int(number)) for tid, pid, number in opens if {tid, pid}.intersection(threads)}
    assert set(map(str, opened)) <= set(local.do("cat /sys/block/[sv]d*/dev").split())
    assert local.asks(dev) is first_mount_asks
    with local.stopped():
        local.do(f"timeout 5 /run/attempt mount {dev} /run/m ext4 && umount /run/m")
    local.do(f"{names}; {remove}")


def test_a_slow_map_can_be_removed_at_any_moment_after_a_write(local: Local) -> None:
    table = f"0 16384 delay {local.disk} 0 500 {local.disk} 0 0"
    write = "dd if=/dev/zero of=/dev/mapper/slow bs=4k count=1 oflag=direct status=none"
    for pause_s in (0.9, 1.2, 1.5, 1.8, 2.1, 2.4):
        create = f"modprobe dm-delay && dmsetup create --noudevsync slow --table '{table}' && dmsetup mknodes"
        local.do(f"{create} && {write} && sleep {pause_s} && dmsetup remove --noudevsync slow")


def test_options_that_leave_the_journal_out_do_not_ask(local: Local) -> None:
    for mount, option in (("mount", "noload"), (ways.BY_MOUNT2, "noload,norecovery")):
        assert local.record(f"{mount} -t ext4 -o ro,{option} {local.disk} /run/m")["source"] == "guard", mount


def test_options_that_name_a_device_or_a_superblock_ask(local: Local) -> None:
    for command in (
        f"mount -t ext4 -o sb=1 {local.disk} /run/m",
        f"mount -t ext4 -o commit=5,journal_dev=0 {local.disk} /run/m",
        f"/run/attempt fsconfig {local.disk} /run/m ext4 journal_dev=0",
    ):
        assert local.record(command)["source"] == "policy", command
    record = local.record(f"{ways.BY_MOUNT2} -t ext4 -o commit=5,journal_dev=0 {local.disk} /run/m")
    assert (record["source"], record["target"]) == ("policy", "/run/m")


@pytest.mark.parametrize(
    "rule",
    [
        'mode = "off"\nmatch = { device = "wwn-0x5000d1*", target = "/srv/*" }',
        'mode = "off"\nmatch = { device = "wwn-0x5000d1*" }\nprepare = [{ run = ["/bin/true"] }]',
        'match = { device = "wwn-0x5000d1*" }',
    ],
    ids=["by target", "steps", "guarded"],
)
def test_a_reload_brings_the_question_back_at_once(local: Local, rule: str) -> None:
    local.reload(f'[[rule]]\nid = "own"\non = ["mount"]\n{rule}\n')
    assert all(local.asks(local.disk, api) for api in APIS)
    local.cluster.wait_free(local.node, local.disk, states=("free", "unguarded"))
    local.reload("")
    local.wait_read(local.disk)
    assert not local.asks(local.disk)


def test_a_name_that_leads_to_a_guarded_disk_asks_by_its_number(local: Local, story: Story) -> None:
    """As in a container, which has a /dev of its own."""
    guarded = story.part(local.node)
    swapped = f"mount --bind {guarded} {local.disk} && /run/attempt mount {local.disk} /run/m ext4"
    record = local.record(f"unshare -m sh -c '{swapped}' && mount -t tmpfs none /run/m")
    assert record["token"] > 0 and f"/dev/{record['device']['name']}" == guarded, record
    local.cluster.wait_free(local.node, guarded)


def test_btrfs_asks_and_an_unseen_change_costs_one_attempt(local: Local) -> None:
    """The gate does not see writes to the file of a loop device."""
    journal = f"{local.node.device(local.cluster.disk)}2"
    loop = local.do("truncate -s 128M /run/image && mkfs.ext4 -qF /run/image && losetup --find --show /run/image")
    assert [local.asks(loop), local.asks(loop)] == [True, False]
    local.do(f"mkfs.ext4 -qF -O journal_dev -b 4096 {journal}")
    local.do(f"mkfs.ext4 -qF -b 4096 -J device={journal} /run/image && blockdev --flushbufs {loop}")
    local.cluster.wait_free(local.node, journal)
    mark = local.cluster.disk.mark()
    assert not local.node.run(f"/run/attempt mount {loop} /run/m ext4").ok
    assert local.cluster.disk.writes_of(local.node, since=mark) == []
    local.do(f"/run/attempt mount {loop} /run/m ext4 && umount /run/m")
    local.cluster.wait_free(local.node, journal)

    local.do(f"modprobe btrfs && wipefs -qa {loop} && mkfs.btrfs -qf {loop}")
    assert all(local.asks(loop, api, "btrfs") for api in APIS)
    local.do(f"losetup -d {loop} && rm /run/image")


def test_a_guarded_journal_needs_the_daemon(local: Local, spoils: None) -> None:
    cluster, node = local.cluster, local.node
    journal = f"{node.device(cluster.disk)}2"
    local.do(f"mkfs.ext4 -qF -O journal_dev -b 4096 {journal}")
    local.do(f"mkfs.ext4 -qF -b 4096 -J device={journal} {local.disk}")
    for api in APIS:  # the first comes before the daemon has read the disk again
        assert local.record(f"/run/attempt {api} {local.disk} /run/m ext4")["token"] > 0
        cluster.wait_free(node, journal)
        local.wait_read(local.disk)
    mark = cluster.disk.mark()
    outcome = node.run(f"kill -STOP {PID}; /run/attempt mount {local.disk} /run/m ext4", 90)  # until the keeper acts
    assert not outcome.ok and not outcome.timed_out, outcome
    assert cluster.disk.writes_of(node, since=mark) == []
    cluster.ready(node)
    local.do(f"/run/attempt mount {local.disk} /run/m ext4 && umount /run/m")
