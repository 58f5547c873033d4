# SPDX-License-Identifier: GPL-2.0-or-later
"""A group that a rule names gets a disk that no rule names. Its volumes stay leased, and both nodes report the disk."""

from __future__ import annotations

import pytest

from tools.lab import pace
from tools.lab.uses.volumes import POLICY

OLD, NEW = "wwn-0x5000c50015ea71ae", "wwn-0x5000c50015ea71ad"
RULES = '[defaults]\nmulti_attached = "permit"\n' + POLICY.replace('"wwn-0x5000c5*"', f'"vg:vg", "{OLD}"')
MOUNT = "mount /dev/vg/x /run/m"


@pytest.fixture
def grown(vg, cluster, one):
    """node-1 has mounted a volume on $A, and $B has no rule and no group."""
    vg.works(one, "vgreduce -q vg $B && pvremove -q $B")
    vg.make("x")
    for node in cluster.nodes:
        vg.load_policy(node, RULES)
    vg.works(one, MOUNT)
    return vg


def reported(cluster, node):
    return [each["subject"] for each in cluster.ask(node, "status")["findings"] if "group-disk" in each["code"]]


def both_report(cluster):
    """Wait for the finding, which comes from each daemon's regular look at its maps."""
    for node in cluster.nodes:
        pace.until(15, lambda node=node: reported(cluster, node) == [NEW], f"{node.name} does not report the disk")


def assert_leased_ahead(vg, cluster, node, command):
    """Check that each table of the command had its lease. A round of the daemon would take that seconds later."""
    since_ns = cluster.now_ns(node)
    vg.works(node, command)
    minor = vg.works(node, "dmsetup info -c --noheadings -o minor vg-x").strip()
    volume = set(cluster.state_of(node, f"dm-{minor}")["resources"])
    assert any(each.startswith(NEW) for each in volume)
    leased = tuple(lease["resource"] for lease in vg.leases())
    assert all(each.startswith(leased) for each in volume)
    if "lvconvert" not in command:  # the new legs of a mirror are idle at first
        assert not [each for each in cluster.new_records(node, since_ns) if "no rule matches" in each["reason"]]


def test_a_mounted_volume_is_never_without_its_lease_and_the_disk_is_reported(grown, cluster, one, two):
    vg = grown
    assert not reported(cluster, one)
    vg.works(one, "vgextend -q vg $B")
    both_report(cluster)
    assert_leased_ahead(vg, cluster, one, "pvmove -i1 -n x $A $B")
    assert "node-1" in vg.refused(two, MOUNT)
    vg.works(one, "vgreduce -q vg $A")
    assert_leased_ahead(vg, cluster, one, "lvextend -qL +4M vg/x")
    vg.works(two, "pvscan -q --cache && lvchange --refresh vg/x")
    assert "node-1" in vg.refused(two, MOUNT)
    both_report(cluster)

    vg.works(one, "umount /run/m")
    vg.works(two, MOUNT)
    vg.load_policy(two, POLICY)
    assert not reported(cluster, two)


@pytest.mark.parametrize("command", ["lvextend -qL +4M vg/x $B", "lvconvert -qy --type raid1 -m1 vg/x $B"])
def test_a_mounted_volume_grows_onto_a_merged_disk_under_a_lease(grown, cluster, one, command):
    grown.works(one, "modprobe -a dm_raid raid1 && vgcreate -qy -s 1M far $B && vgmerge -q vg far")
    pace.until(15, lambda: reported(cluster, one) == [NEW], "the disk is not reported")
    assert_leased_ahead(grown, cluster, one, command)
