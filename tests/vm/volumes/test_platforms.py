# SPDX-License-Identifier: GPL-2.0-or-later
"""Under the rule of docs/platforms.md, each platform's commands create, fill, move, grow and remove a disk."""

from __future__ import annotations

import re

import pytest

from tools.lab.cluster import CHECKOUT
from tools.lab.uses.volumes import volume_group

# Each line is a node's number and a command, in the versions that the page names. The first makes an example image.
LIVES = {
    "proxmox": """
        1 qemu-img create -f qcow2 /tmp/image.qcow2 8M
        1 lvcreate -aly -Wy --yes --size 8192k --name vm-100-disk-0 --setautoactivation n --addtag pve-vm-100 guests
        1 lvchange -aey /dev/guests/vm-100-disk-0
        1 lvchange --refresh /dev/guests/vm-100-disk-0
        1 qemu-img convert -p -n -f qcow2 -O raw /tmp/image.qcow2 /dev/guests/vm-100-disk-0
        2 lvchange -aey /dev/guests/vm-100-disk-0
        2 lvchange --refresh /dev/guests/vm-100-disk-0
        1 lvchange -aln /dev/guests/vm-100-disk-0
        2 lvextend -L 16384k /dev/guests/vm-100-disk-0
        2 lvchange -aln /dev/guests/vm-100-disk-0
        2 lvremove -f guests/vm-100-disk-0
    """,
    "libvirt": """
        1 qemu-img create -f qcow2 /tmp/image.qcow2 8M
        1 lvcreate --name web -L 8192K guests --yes
        1 qemu-img convert -f qcow2 -O raw /tmp/image.qcow2 /dev/guests/web
        2 vgchange -aly guests
        1 lvchange -aln /dev/guests/web
        2 lvextend -L 16M /dev/guests/web
        2 lvremove -f /dev/guests/web
    """,
    "opennebula": """
        1 qemu-img create -f qcow2 /tmp/image.qcow2 8M
        1 lvcreate --wipesignatures n -L8M -n lv-one-7-0 guests
        1 dd if=/dev/zero of=/dev/guests/lv-one-7-0 bs=64k oflag=seek_bytes iflag=count_bytes seek=7340032 count=1048576
        1 qemu-img convert -O raw /tmp/image.qcow2 /dev/guests/lv-one-7-0
        2 lvscan
        2 lvchange -ay /dev/guests/lv-one-7-0
        1 lvchange -an /dev/guests/lv-one-7-0
        2 lvextend -L16M /dev/guests/lv-one-7-0
        2 dd if=/dev/zero of=/dev/guests/lv-one-7-0 bs=64k oflag=seek_bytes iflag=count_bytes seek=8388608 count=8388608
        2 dd if=/dev/zero of=/dev/guests/lv-one-7-0 bs=64k count=256
        2 lvremove -f /dev/guests/lv-one-7-0
    """,
    "incus": """
        1 qemu-img create -f qcow2 /tmp/image.qcow2 8M
        1 lvcreate --name virtual-machines_web.block --yes --wipesignatures y --size 8388608b guests
        1 lvchange --setactivationskip y guests/virtual-machines_web.block
        1 qemu-img convert -p -f qcow2 -O raw -t none /tmp/image.qcow2 /dev/guests/virtual-machines_web.block
        2 lvchange --activate sy --ignoreactivationskip guests/virtual-machines_web.block
        1 lvchange --activate n --ignoreactivationskip guests/virtual-machines_web.block
        2 lvchange --activate ey -y --ignoreactivationskip guests/virtual-machines_web.block
        2 lvresize -L 16777216b -f guests/virtual-machines_web.block
        2 lvremove -f guests/virtual-machines_web.block
    """,
}


@pytest.fixture(scope="module")
def guests(cluster):
    """Each node has another volume of the group in use all the time."""
    group = volume_group(cluster, "guests")
    group.works(cluster.nodes[0], "vgreduce -q guests $B")
    group.make(*(node.name for node in cluster.nodes))
    for node in cluster.nodes:
        group.works(node, f"mount /dev/guests/{node.name} /run/m")
    yield group
    cluster.anew()


@pytest.mark.parametrize("platform", LIVES)
def test_the_life_of_a_disk(guests, cluster, platform):
    page = (CHECKOUT / "docs/platforms.md").read_text()
    policy = re.findall(r"```toml\n(.*?)```", page, re.DOTALL)[0]
    commands = re.findall(r"^ +(\d) (.*)", LIVES[platform], re.MULTILINE)
    assert {number for number, _ in commands} == {"1", "2"}
    for node in cluster.nodes:
        guests.load_policy(node, policy)
    for number, command in commands:
        guests.works(cluster.nodes[int(number) - 1], command)
    assert guests.works(cluster.nodes[0], "lvs --noheadings -o name guests").split() == ["node1", "node2"]
    assert "node-1" in guests.refused(cluster.nodes[1], "mount /dev/guests/node1 /mnt")


def test_the_policy_from_the_storages_of_proxmox_names_the_luns_of_the_group(guests, cluster, one):
    one.put("/etc/pve/storage.cfg", "lvm: san\n\tvgname guests\n\tshared 1\n\tcontent images\n")
    policy = guests.works(one, f"umount /run/m; vgchange -qqan guests; {cluster.cli('policy generate')}")
    assert f'["vg:guests", "wwn-{cluster.xfs.wwn:#x}"]' in policy
    guests.load_policy(one, policy)
