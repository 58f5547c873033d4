# SPDX-License-Identifier: GPL-2.0-or-later
"""A node with kernel.yama.ptrace_scope=3, where the daemon may not read a caller's memory. That spoils the pair."""

from __future__ import annotations

import json

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses.volumes import Group

SYSCTL = "kernel.yama.ptrace_scope"
HARDEN = f"sysctl {SYSCTL}=3"
CREATE = "dmsetup create --noudevsync {0} --table '0 8192 linear {1} 0' && dmsetup mknodes"


def refused_for_the_sysctl(cluster: Cluster, node: Node, command: str) -> None:
    before = cluster.now_ns(node)
    assert not node.run(command, 120).ok, command

    def refusals() -> list[str]:
        return [r["reason"] for r in cluster.new_records(node, before) if r["effect"] == "refuse"]

    pace.until(20, refusals, f"{command} left no refusal")
    assert all(SYSCTL in reason for reason in refusals()), refusals()


def test_local_maps_work_and_no_table_reaches_a_guarded_disk(
    cluster: Cluster, story: Story, one: Node, two: Node, spoils: None
) -> None:
    local, shared = two.device(cluster.private), story.part(two)
    story.works(two, f"{HARDEN} && modprobe -a dm_crypt dm_multipath dm_round_robin")
    story.works(two, f"{CREATE.format('own', local)} && mkfs.ext4 -qF /dev/mapper/own && mount /dev/mapper/own /run/m")
    story.works(two, f"dmsetup load own --table '0 16384 linear {local} 0' && dmsetup resume --noudevsync own")
    story.works(one, f"mkfs.ext4 -qF {story.part(one)} && mount {story.part(one)} /run/m")
    mark = story.mark()
    path = two.paths(cluster.twin)[0]
    for command in (
        CREATE.format("other", shared),
        f"dmsetup load own --table '0 16384 linear {shared} 0'",
        f"dmsetup create --noudevsync m --table '0 8 multipath 0 0 1 1 round-robin 0 1 1 {path} 1000'",
    ):
        refused_for_the_sysctl(cluster, two, command)
    story.works(two, "touch /run/m/file && umount /run/m && dmsetup remove --noudevsync own")
    assert not two.run(f"mount {shared} /run/m").ok
    story.untouched(two, mark)
    assert f"{SYSCTL}=3" in two.run(cluster.cli("doctor --json"), 180).out
    ways = json.loads(story.works(two, cluster.cli("selftest --json"), 240).out)["ways"]
    assert {way["way"]: way["judged"] for way in ways}["device-mapper table"] == "kernel"


def test_an_active_volume_stays_usable_and_nothing_new_is_activated(vg: Group, cluster: Cluster, two: Node) -> None:
    vg.make("active", "inactive")
    vg.works(two, f"lvchange -an vg/inactive && {HARDEN}")
    refused_for_the_sysctl(cluster, two, vg.shell(two, "lvchange -ay vg/inactive"))
    refused_for_the_sysctl(cluster, two, vg.shell(two, "lvcreate -qy -L 4M -n new vg $B"))
    vg.works(two, "mount /dev/vg/active /run/m")
    refused_for_the_sysctl(cluster, two, CREATE.format("own", two.device(cluster.private)))
    vg.works(two, "umount /run/m")
    vg.wait_free()


def test_mount_options_loops_and_arrays_need_no_memory(cluster: Cluster, story: Story, one: Node, spoils: None) -> None:
    data, journal = story.part(one), story.part(one, 2)
    story.works(one, f"{HARDEN} && modprobe -a raid1 loop && mkfs.ext4 -qF -O journal_dev -b 4096 {journal}")
    story.works(one, f"mkfs.ext4 -qF -b 4096 -J device={journal} {data}")
    array = f"mdadm -C /dev/md7 -R -l1 -n2 -e1.2 --assume-clean {data} {journal}"
    for begin, end, leases in (
        (f"mount -o journal_path={journal} {data} /run/m", "umount /run/m", 2),
        (f"losetup /dev/loop7 {data}", "losetup -d /dev/loop7", 1),
        (f"MDADM_NO_UDEV=1 {array}", "mdadm --stop /dev/md7", 3),
    ):
        pace.until(30, lambda: not cluster.leases(one), "leases are left")
        story.works(one, begin)
        assert len(cluster.leases(one)) == leases, begin
        story.works(one, end)


@pytest.mark.parametrize("held", [False, True], ids=["free", "held"])
def test_partitions_are_added_and_only_those_of_a_free_disk_resized(
    cluster: Cluster, story: Story, one: Node, two: Node, held: bool, spoils: None
) -> None:
    disk = two.device(cluster.disk)
    if held:
        story.works(one, f"mkfs.ext4 -qF {story.part(one)} && mount {story.part(one)} /run/m")
        cluster.wait_free(two, story.part(two), states=("elsewhere",))
    story.works(two, f"{HARDEN} && partx -d -n 2 {disk} && partx -a -n 2 {disk}")
    if held:
        refused_for_the_sysctl(cluster, two, f"resizepart {disk} 2 2048")
    else:
        story.works(two, f"resizepart {disk} 2 2048")
