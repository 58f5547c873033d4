# SPDX-License-Identifier: GPL-2.0-or-later
"""The rule and the commands in the manual's page for each platform work as they are written."""

from __future__ import annotations

import re

import pytest

from tools.lab.cluster import CHECKOUT
from tools.lab.volumes import volume_group


@pytest.fixture(scope="module")
def guests(cluster):
    """Each node has another volume of the group in use all the time."""
    with volume_group(cluster, "guests") as group:
        group.works(cluster.nodes[0], "vgreduce -q guests $B")
        group.make(*(node.name for node in cluster.nodes))
        for node in cluster.nodes:
            group.works(node, f"mount /dev/guests/{node.name} /run/m")
        yield group


@pytest.mark.parametrize("platform", ["proxmox", "libvirt", "opennebula", "incus"])
def test_the_life_of_a_disk(guests, cluster, platform):
    page = (CHECKOUT / f"docs/{platform}.md").read_text()
    (policy,) = re.findall(r"```toml\n(.*?)```", page, re.DOTALL)
    commands = re.findall(r"^root@node-(\d):~# (.*)", page, re.MULTILINE)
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
