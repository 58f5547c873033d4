# SPDX-License-Identifier: GPL-2.0-or-later
"""A mirror on maps goes on when the disk of one leg has vanished, and still belongs to one node."""

from __future__ import annotations

from dataclasses import dataclass, replace

import pytest
from lab_luns import lose, regain
from lab_pools import scene

from tools.lab import pace
from tools.lab.ends import GATE_DOWN

pytestmark = pytest.mark.usefixtures("spoils")

LVM_SETTINGS = """devices { obtain_device_list_from_udev=0 use_devicesfile=0 }
activation { udev_sync=0 udev_rules=0 verify_udev_operations=1 monitoring=0 }
backup { backup=0 archive=0 }
"""
NAMES = "export LVM_SYSTEM_DIR=/run/legs LVM_SUPPRESS_FD_WARNINGS=1 DM_DISABLE_UDEV=1"


@dataclass(frozen=True)
class Stack:
    """``half`` runs the mirror on B alone, and ``leg`` is the map on B."""

    modules: str
    create: str
    top: str
    leg: str
    half: str
    stop: str
    settings: str = ""


def _md_on(modules, open_leg, format_leg=":"):
    """Both commands get the name of a leg as $1, and its disk as $2. The leg's map is NAME-leg."""
    define = f"open_leg() {{ {open_leg}; }}; format_leg() {{ {format_leg}; }}"
    return Stack(
        f"raid1 {modules}",
        create=f"""{define}; format_leg a $A; format_leg b $B; open_leg a $A; open_leg b $B
            mdadm -C /dev/md0 -R -l1 -n2 -e1.2 --assume-clean --homehost any /dev/mapper/[ab]-leg""",
        top="/dev/md0",
        leg="/dev/mapper/b-leg",
        half=f"{define}; open_leg b $B; mdadm -A --run /dev/md0 /dev/mapper/b-leg",
        stop="mdadm --stop /dev/md0; dmsetup remove --retry /dev/mapper/?-leg",
    )


LINEAR = _md_on("", 'dmsetup create $1-leg --table "0 40000 linear $2 2048"')
RAID = Stack(
    "dm_raid raid1",
    create="""vgcreate life $A $B; lvcreate -y -m1 -L8M -n books life
        until dmsetup status life-books | grep ' AA .* idle'; do sleep 0.2; done""",
    top="/dev/life/books",
    leg="/dev/mapper/life-books_rimage_1",
    half="vgchange -ay life",
    stop="vgchange -an life",
)
STACKS = {
    "md-on-linear": LINEAR,
    "md-on-luks": _md_on(
        "dm_crypt xts aesni_intel",
        "echo key | cryptsetup open $2 $1-leg",
        "echo key | cryptsetup luksFormat -q --type luks1 --pbkdf-force-iterations 1000 $2",
    ),
    "md-on-volumes": _md_on("", "vgchange -ay $1", "vgcreate $1 $2; lvcreate -y -L16M -n leg $1"),
    "md-on-multipath": _md_on(
        "dm_multipath dm_round_robin",
        'dmsetup create $1-leg --uuid mpath-$1 --table "0 65536 multipath 0 0 1 1 round-robin 0 1 1 $2 1"',
    ),
    "lvm-raid": RAID,
    "lvm-raid-leased-whole": replace(RAID, settings='[lvm]\nwhole_groups = ["life"]\n'),
}


def _furnish(s, stack):
    s.preamble = f"{NAMES} TOP={stack.top} LEG={stack.leg}"

    def furnish(node):
        node.put("/run/legs/lvm.conf", LVM_SETTINGS)
        s.works(node, f"modprobe -a {stack.modules}; mkdir -p /run/cryptsetup")
        if stack.settings:
            s.works(node, f"echo '{stack.settings}' >> /etc/enforcer/enforcer.toml")
            s.restart(node)

    s.on_both(furnish)


def _mount_and_lose_b(s, stack):
    _furnish(s, stack)
    s.works(s.one, f"{stack.create}; mkfs.ext4 -qF -E lazy_itable_init=0 $TOP; mount $TOP $M")
    lose(s.one, s.disks["B"])
    s.works(s.one, "touch $M/new; sync $M; umount $M")


def _use(s):
    s.works(s.one, "e2fsck -fp $TOP; mount $TOP $M; test -e $M/new; umount $M; : 3<>$TOP")


@pytest.mark.parametrize("stack", STACKS.values(), ids=STACKS)
def test_a_mirror_without_a_leg_is_mounted_and_checked_under_the_lease_of_the_whole(cluster, stack):
    with scene(cluster, 2, 32) as s:
        marks = s.mark()
        _mount_and_lose_b(s, stack)
        lose(s.two, s.disks["A"])
        _use(s)
        s.restart(s.one)
        _use(s)
        assert " on node-1" in " ".join(s.refused(s.two, stack.half))
        assert s.holders()["pool"] == s.one.name
        assert s.writers(marks) == {s.one}
        s.works(s.two, "dmsetup remove_all")  # the refused command has left maps
        s.works(s.one, stack.stop)
        s.wait_holders()
        s.works(s.two, f"{stack.half}; mount $TOP $M; umount $M")


@pytest.mark.parametrize("name", ["md-on-linear", "lvm-raid"])
def test_a_local_mirror_without_a_leg_needs_no_lease(cluster, name):
    """A rule for a transport guards each device of which the transport cannot be told."""
    with scene(cluster, 2, 32, local=True) as s:
        s.one.put("/run/policy.d/20-fc.toml", '[[rule]]\nid = "fc"\non = "mount"\nmatch.transport = "fc"\n')
        assert "generation" in cluster.ask(s.one, "policy-reload")
        _mount_and_lose_b(s, STACKS[name])
        _use(s)
        s.restart(s.one)
        _use(s)
        assert s.holders() == {}


@pytest.mark.parametrize("name", ["lvm-raid", "lvm-raid-leased-whole"])
def test_lvm_raid_without_a_leg_is_repaired_while_it_is_mounted(cluster, name):
    with scene(cluster, 3, 32) as s:
        _mount_and_lose_b(s, STACKS[name])
        s.works(s.one, "mount $TOP $M; vgextend life $C; lvconvert -y --repair life/books")
        s.works(s.one, "vgreduce --removemissing life; umount $M")
        _use(s)
        s.works(s.one, RAID.stop)
        s.wait_holders()


@pytest.mark.parametrize("name", ["md-on-linear", "lvm-raid"])
def test_a_lost_leg_does_not_lead_back_to_a_disk_that_another_node_has(cluster, name):
    """The disk vanishes before the daemon's first start, so node-1 has never had its lease."""
    with scene(cluster, 2, 32) as s:
        s.one.run(GATE_DOWN, 120, check=True)
        _mount_and_lose_b(s, STACKS[name])
        s.start(s.one)
        s.wait_holders(s.one, ("A", "pool"))
        tool = s.hold(s.two, "B")
        marks = {"B": s.disks["B"].mark()}
        s.names[s.one]["B"] = regain(cluster, s.one, s.disks["B"])
        mend = 'dmsetup table $LEG | sed -E "s|[0-9]+:[0-9]+|$B|" | dmsetup reload $LEG; dmsetup resume $LEG'
        assert "in use on node-2" in s.refused(s.one, mend)[0]
        s.refused(s.one, ": 3<>$LEG")
        _use(s)
        assert not s.writers(marks)
        tool.kill()
        s.wait_holders(s.one, ("A", "pool"))
        s.works(s.one, mend)
        _use(s)
        assert s.holders()["B"] == s.one.name


@pytest.mark.parametrize("name", ["md-on-linear", "lvm-raid"])
def test_a_half_from_before_the_gate_is_not_mounted_while_another_node_has_the_whole(cluster, name):
    with scene(cluster, 2, 32) as s:
        s.one.run(GATE_DOWN, 120, check=True)
        _mount_and_lose_b(s, STACKS[name])
        lose(s.two, s.disks["A"])
        s.works(s.two, STACKS[name].half)
        s.start(s.one)
        pace.until(30, lambda: s.holders().get("A") == s.one.name, s.holders)
        assert "in use on node-2" in s.refused(s.one, "mount $TOP $M")[0]
        s.works(s.two, STACKS[name].stop)
        s.wait_holders(s.one, ("A", "pool"))
        _use(s)
