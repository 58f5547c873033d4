# SPDX-License-Identifier: GPL-2.0-or-later
"""Uses that began before the gate, and that no mount table and no process shows: each gets its lease, and keeps it."""

from __future__ import annotations

from dataclasses import dataclass

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.ends import GATE_DOWN
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways

CONFIG = "/sys/kernel/config"
BLOCK = f"{CONFIG}/target/core/iblock_0/lab"
FILE = f"{CONFIG}/target/core/fileio_0/lab"
NAMESPACE = f"{CONFIG}/nvmet/subsystems/lab/namespaces/1"
LINK = "/dev/exported"
MODULES = f"modprobe -a target_core_iblock target_core_file nvmet && mount -t configfs none {CONFIG}"
# A claim by a program that only reads, and a filesystem that is in no mount table any more.
CLAIMS = 'python3 -c \'import os, time; os.open("\'$D\'", os.O_EXCL); open("/run/claimed", "w"); time.sleep(3600)\''
LAZY = (
    "mkdir /run/lazy; mount $D /run/lazy; cd /run/lazy; sleep 3600 & echo $! > /run/lazy.pid; cd /; umount -l /run/lazy"
)


@dataclass(frozen=True)
class OlderUse:
    """Commands know the device as $D."""

    device: str
    begin: str
    end: str
    shown: str


def _older_uses(cluster: Cluster, node: Node) -> list[OlderUse]:
    return [
        OlderUse(
            node.device(cluster.xfs),
            f"mkdir -p {BLOCK}; echo udev_path=$D > {BLOCK}/control; echo 1 > {BLOCK}/enable",
            f"rmdir {BLOCK}",
            "exported by LIO as iblock_0/lab",
        ),
        OlderUse(
            node.device(cluster.ext4),
            f"mkdir -p {NAMESPACE}; cd {NAMESPACE}; ln -s $D {LINK}; echo -n {LINK} > device_path; echo 1 > enable",
            f"echo 0 > {NAMESPACE}/enable",
            "exported by nvmet as lab namespace 1",
        ),
        OlderUse(
            node.device(cluster.twin),
            f"mkdir -p {FILE}; echo fd_dev_name=$D > {FILE}/control; echo 1 > {FILE}/enable",
            f"rmdir {FILE}",
            "exported by LIO as fileio_0/lab",
        ),
        OlderUse(f"{node.device(cluster.disk)}1", LAZY, "kill $(cat /run/lazy.pid)", "claimed by an unknown holder"),
    ]


def _start_gate(cluster: Cluster, node: Node) -> None:
    cluster.ready(node, 300, cluster.start_daemon(node))


def test_each_gets_its_lease_and_keeps_it_until_it_ends(story: Story, cluster: Cluster, one: Node, two: Node) -> None:
    uses = _older_uses(cluster, one)
    story.works(one, GATE_DOWN, 120)
    story.works(one, MODULES)
    for use in uses:
        story.works(one, f"exec >/dev/null </dev/null 2>/run/said; set -e; D={use.device}; {use.begin}")
    _start_gate(cluster, one)

    pace.until(20, lambda: len(cluster.leases(two)) >= len(uses), lambda: cluster.leases(two))
    held = {lease["resource"]: lease["facts"]["use"] for lease in cluster.leases(two)}
    assert held == {cluster.state_of(one, use.device)["resources"][0]: use.shown for use in uses}
    story.works(one, f"rm {LINK}")  # as udev does when a volume is renamed
    disks = (cluster.xfs, cluster.ext4, cluster.twin, cluster.disk)
    marks = [disk.mark() for disk in disks]
    for use in _older_uses(cluster, two):
        assert not two.run(f"dd if=/dev/zero of={use.device} count=1 oflag=direct").ok, use
    assert [disk.writes_of(two, since=mark) for disk, mark in zip(disks, marks, strict=True)] == [[]] * len(disks)
    # The claim on a partition is none on its disk.
    story.works(two, f"mount {story.part(two, 2)} {ways.MOUNT_POINT} && umount {ways.MOUNT_POINT}")
    cluster.wait_free(two, story.part(two, 2))

    for ended, use in enumerate(uses, 1):  # each end takes a look at all uses, which must keep the others
        story.works(one, use.end)
        cluster.wait_free(one, use.device)
        assert len(cluster.leases(two)) == len(uses) - ended


def test_an_exclusive_reader_is_a_use_and_a_map_that_only_carries_is_none(
    story: Story, cluster: Cluster, one: Node, two: Node
) -> None:
    dev = one.device(cluster.ext4)
    paths = one.paths(cluster.twin)
    table = f"0 {cluster.twin.size_bytes >> 9} multipath 0 0 1 1 round-robin 0 2 1 {paths[0]} 1 {paths[1]} 1"
    story.works(one, GATE_DOWN, 120)
    story.works(one, "modprobe -a dm_multipath dm_round_robin")
    story.works(one, f"dmsetup create --noudevsync twin --uuid mpath-3{cluster.twin.wwn:016x} --table '{table}'")
    reader = one.spawn(f"D={dev}; exec {CLAIMS}")
    pace.until(30, lambda: one.run("test -e /run/claimed").ok, reader.output)
    _start_gate(cluster, one)

    pace.until(20, lambda: cluster.leases(two), "the reader gets no lease")
    assert [lease["resource"] for lease in cluster.leases(two)] == cluster.state_of(one, dev)["resources"]
    reader.kill()
    cluster.wait_free(one, dev)
    story.works(one, "dmsetup remove --noudevsync twin")
