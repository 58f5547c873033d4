# SPDX-License-Identifier: GPL-2.0-or-later
"""node-2 starts stacks before its gate, as an initramfs does. node-1 has their leases, writes a file, and stops them.

The cases go on from each other.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.ends import GATE_DOWN
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import lvm

pytestmark = [pytest.mark.disruptive, pytest.mark.soak]
MODULES = "dm-thin-pool dm-raid dm-snapshot dm-cache dm-cache-smq raid1 btrfs vfat nls_cp437 nls_ascii nls_utf8 bcache"
# Its stop goes on in the background, and the kernel's own open of the disk cannot ask for a lease.
BCACHE_START = (
    "while test -e /sys/block/bcache0; do sleep 0.2; done; sleep 2; "
    "{ echo ${E}6 > /sys/fs/bcache/register; } 9<>${E}6 && until test -b /dev/bcache0; do sleep 0.2; done"
)
AS_SHIPPED = r"""'s/[a-z]*_check_executable=""//g; s,/dev/sd,/dev/[sm]d,'"""  # LVM checks a pool at each stop
MKFS = "mkfs.ext4 -qF -E lazy_itable_init=0,nodiscard"


@dataclass(frozen=True)
class Stack:
    """``${D}1`` and ``${E}1`` are partitions of two LUNs. ``name``: in the finding, if it is not ``top``."""

    top: str
    create: str
    name: str = ""
    start: str = "true"
    stop: str = "true"
    mkfs: str = MKFS
    early: str = "true"  # on node-2, after the start


def volume(group: str, disks: str, create: str, name: str) -> Stack:
    return Stack(
        f"/dev/{group}/v",
        f"vgcreate -qy -s 1m {group} {disks} && {create}",
        name and f"{group}/{name}",
        f"vgchange -qay {group}",
        f"vgchange -qan {group}",
    )


def mounted(part: int, mkfs: str, options: str) -> Stack:
    top = f"${{D}}{part}"
    return Stack(
        top, "true", mkfs=mkfs, early=f"mkdir -p /run/early{part} && mount -o {options} {top} /run/early{part}"
    )


STACKS = {
    "thin": volume("thin", "${D}1", "lvcreate -qy -n v -V 10m -L 10m -T thin/pool", "pool"),
    "wiped": replace(
        volume("wiped", "${D}2", "lvcreate -qy -n v -V 10m -L 10m -T wiped/pool", "pool"),
        early="mkdir /run/early2 && mount -o ro,noload /dev/wiped/v /run/early2",
    ),
    "raid": volume("raid", "${D}3 ${D}4", "lvcreate -qy -n v --type raid1 -m1 --nosync -L 10m raid", "v"),
    "snapshot": volume("snap", "${D}5", "lvcreate -qy -n o -L 8m snap && lvcreate -qy -s -n v -L 9m snap/o", "v"),
    "md": Stack(
        "/dev/md7",
        "mdadm --create /dev/md7 --run -l1 -n2 --homehost any --assume-clean ${D}6 ${D}7",
        start="mdadm --assemble /dev/md7 ${D}6 ${D}7",
        stop="mdadm --stop /dev/md7",
    ),
    "ext4": mounted(8, MKFS, "ro,noload"),
    "btrfs": mounted(9, "mkfs.btrfs -qfK --mixed", "ro,rescue=nologreplay"),
    "vfat": mounted(10, "mkfs.vfat", "ro"),
    "detached": mounted(11, MKFS, "ro,noload"),
    "reset": mounted(12, MKFS, "ro,noload"),
    "beside": volume("beside", "${D}13", "lvcreate -qy -n v -V 10m -L 10m -T beside/pool", "pool"),
    "whole": volume("whole", "${E}1", "lvcreate -qy -n v -V 10m -L 10m -T whole/pool", "pool"),
    "cached": volume(
        "cached",
        "${E}2 ${E}3",
        "lvcreate -qy -n v -L 10m cached ${E}2 && lvcreate -qy -H -n fast -L 4m cached/v ${E}3",
        "v",
    ),
    "on-md": Stack(
        "/dev/onmd/v",
        "mdadm --create /dev/md8 --run -l1 -n2 --homehost any --assume-clean ${E}4 ${E}5"
        " && vgcreate -qy -s 1m onmd /dev/md8 && lvcreate -qy -n v -L 10m onmd",
        "/dev/md8",
        "mdadm --assemble /dev/md8 ${E}4 ${E}5 && vgchange -qay onmd",
        "vgchange -qan onmd && mdadm --stop /dev/md8",
    ),
    "bcache": Stack(
        "/dev/bcache0",
        f"make-bcache --bucket 64k -B ${{E}}6 && {BCACHE_START}",
        start=BCACHE_START,
        stop="echo 1 > /sys/block/bcache0/bcache/stop",
    ),
    "plain": volume("plain", "${D}14", "lvcreate -qy -n v -L 10m plain", ""),
}
MOUNTED = ("ext4", "btrfs", "vfat")
OUTDATED = ("thin", "raid", "snapshot", "md", "whole", "cached", "on-md", "bcache", *MOUNTED)


class Pair:
    def __init__(self, story: Story, cluster: Cluster) -> None:
        self.story, self.cluster = story, cluster
        self.one, self.two = cluster.nodes
        self.while_held: dict[str, dict[str, Any]] = {}  # the findings of node-2, while node-1 had the leases

    def shell(self, node: Node, command: str) -> str:
        luns = f"D={node.device(self.cluster.xfs)} E={node.device(self.cluster.disk)}"
        return f"export MDADM_NO_UDEV=1 LVM_SUPPRESS_FD_WARNINGS=1 {luns}; {command}"

    def works(self, node: Node, command: str) -> str:
        return self.story.works(node, self.shell(node, command), 240).out

    def refused(self, command: str) -> None:
        since = self.cluster.now_ns(self.two)
        outcome = self.two.run(self.shell(self.two, command), 120)
        assert not outcome.ok, command
        refusals = [x for x in self.cluster.new_records(self.two, since) if x.get("effect") == "refuse"]
        assert refusals and "is outdated: it ran here without a lease while node-1" in refusals[0]["reason"], outcome

    def name(self, key: str) -> str:
        return STACKS[key].name or STACKS[key].top.replace("${D}", self.two.device(self.cluster.xfs))

    def findings(self, node: Node) -> dict[str, dict[str, Any]]:
        found = self.cluster.ask(node, "status")["findings"]
        return {each["subject"]: each for each in found if each["code"] == "outdated-stack"}

    def remedies(self, key: str) -> tuple[str, str]:
        """Take the two commands out of the sentence that an administrator reads."""
        ordinary, least, _ = self.findings(self.two)[self.name(key)]["remedy"].split("; ")
        return ordinary.split(": ", 1)[1], least.split(": ", 1)[1]

    def has_new_file(self, key: str) -> None:
        """Start a stack on node-2, and read what node-1 wrote."""
        stack = STACKS[key]
        assert self.name(key) not in self.findings(self.two)
        self.works(self.two, f"{stack.start} && mount {stack.top} /run/m && md5sum -c /run/m/sum && umount /run/m")


@pytest.fixture(scope="module")
def pair(story: Story, cluster: Cluster) -> Pair:
    pair = Pair(story, cluster)
    one, two = cluster.nodes
    for node in cluster.nodes:
        lvm.configure_all(node)
        pair.works(node, f"modprobe -a {MODULES} && sed -i {AS_SHIPPED} /etc/lvm/lvm.conf")
        pair.works(node, """printf '\\n[lvm]\\nwhole_groups = ["whole"]\\n' >> /etc/enforcer/enforcer.toml""")
    cluster.stop_daemon(one)
    cluster.ready(one, daemon=cluster.start_daemon(one))
    for lun, count in (("$D", 14), ("$E", 6)):
        pair.works(one, f"{{ echo label: gpt; yes ,20M | head -n {count}; }} | sfdisk -q -w always -W always {lun}")
    for key, stack in STACKS.items():
        pair.works(one, f"{stack.create} && {stack.mkfs} {stack.top} && mkdir /run/{key}")
        pair.works(one, f"mount {stack.top} /run/{key} && sync")
    pair.works(two, f"{GATE_DOWN}; blockdev --rereadpt $D $E")
    for stack in STACKS.values():
        pair.works(two, f"{stack.start} && {stack.early}")
    cluster.ready(two, daemon=cluster.start_daemon(two))
    pace.until(30, lambda: len(pair.findings(two)) >= len(STACKS) - 1, lambda: pair.findings(two))
    pair.while_held = pair.findings(two)
    return pair


def test_each_stack_has_one_finding_but_a_plain_volume_and_the_holder_have_none(pair: Pair) -> None:
    print(pair.works(pair.two, pair.cluster.cli("status") + " || true"))
    assert sorted(pair.while_held) == sorted(pair.name(key) for key in STACKS if key != "plain")
    assert not pair.findings(pair.one)


def test_a_stack_can_be_stopped_while_the_other_node_has_it(pair: Pair) -> None:
    pair.works(pair.two, pair.remedies("beside")[0])
    assert "beside/pool" not in pair.findings(pair.two) and "beside" not in pair.works(pair.two, "dmsetup ls")


@pytest.fixture(scope="module")
def adopted(pair: Pair, cluster: Cluster) -> Pair:
    """node-1 has written and stopped everything, and the leases are those of node-2."""
    for key, stack in STACKS.items():
        write = (
            f"head -c 1000000 /dev/urandom > /run/{key}/f && md5sum < /run/{key}/f | sed s,-,/run/m/f, > /run/{key}/sum"
        )
        pair.works(pair.one, f"{write} && umount /run/{key} && {stack.stop}")
    wait_for_leases(pair)
    return pair


def wait_for_leases(pair: Pair) -> None:
    def codes() -> set[str]:
        return {each["code"] for each in pair.cluster.ask(pair.two, "status")["findings"]}

    def holders() -> set[str]:
        return {each["holder"]["node"] for each in pair.cluster.leases(pair.two)}

    pace.until(90, lambda: holders() == {"node-2"} and not codes() & {"two-writers", "unleased-use"}, codes)


@pytest.mark.parametrize("key", OUTDATED)
def test_no_new_use_begins_under_the_adopted_lease(adopted: Pair, key: str) -> None:
    top = STACKS[key].top
    adopted.refused(f"mount -o ro {top} /run/m")
    adopted.refused(f"/run/attempt open {top}")
    adopted.refused(f"losetup $(losetup -f) {top}")  # with -f, it would try 64 times
    adopted.refused(f'dmsetup create above --table "0 8 linear {top} 0"')


@pytest.mark.parametrize("key", MOUNTED)
def test_a_mount_does_not_become_writable(adopted: Pair, key: str) -> None:
    adopted.refused(f"mount -o remount,rw {STACKS[key].top}")


@pytest.mark.parametrize("key", ["thin", "whole"])
def test_a_pool_gets_no_new_volume(adopted: Pair, key: str) -> None:
    adopted.refused(f"lvcreate -qy -n more -V 4m -T {key}/pool")


def test_a_plain_volume_works_as_it_is(adopted: Pair) -> None:
    adopted.works(adopted.two, "mount /dev/plain/v /run/m && md5sum -c /run/m/sum && umount /run/m")


def test_the_next_daemon_knows_what_has_been_started_again_without_a_gate(adopted: Pair, cluster: Cluster) -> None:
    two, before = adopted.two, adopted.findings(adopted.two)
    adopted.works(two, f"{GATE_DOWN}; umount /run/early11 && {STACKS['detached'].early}")
    cluster.ready(two, daemon=cluster.start_daemon(two))
    assert before.keys() - adopted.findings(two).keys() == {adopted.name("detached")}
    adopted.works(two, "mount -o ro ${D}11 /run/m && md5sum -c /run/m/sum && umount /run/m")
    cluster.stop_daemon(two, "KILL")
    for key in OUTDATED:
        assert not two.run(adopted.shell(two, f"mount -o ro {STACKS[key].top} /run/m"), 60).ok, key
    cluster.ready(two, daemon=cluster.start_daemon(two))
    for key in OUTDATED:
        adopted.refused(f"/run/attempt open {STACKS[key].top}")


@pytest.mark.parametrize("key", OUTDATED)
def test_after_its_ordinary_stop_a_stack_has_the_new_data(adopted: Pair, key: str) -> None:
    adopted.works(adopted.two, adopted.remedies(key)[0])
    adopted.has_new_file(key)


def test_a_pool_that_was_started_again_gets_a_new_volume(adopted: Pair) -> None:
    adopted.works(adopted.two, "lvcreate -qy -n more -V 4m -T whole/pool")


def test_a_pool_that_is_discarded_writes_nothing(adopted: Pair, cluster: Cluster) -> None:
    mark = cluster.xfs.mark()
    adopted.works(adopted.two, adopted.remedies("wiped")[1])
    assert "wiped" not in adopted.works(adopted.two, "dmsetup ls")
    first, end = (1 + 20) << 20, (1 + 40) << 20
    assert not [x for x in cluster.xfs.writes_of(adopted.two, since=mark) if first <= x.offset < end]
    adopted.has_new_file("wiped")


def test_the_reset_ends_it_too(adopted: Pair, cluster: Cluster) -> None:
    two = adopted.two
    two.spawn(adopted.remedies("reset")[1])
    two.wait_gone(60)
    two.start()
    cluster.ready(two, daemon=cluster.furnish(two))
    adopted.has_new_file("reset")
