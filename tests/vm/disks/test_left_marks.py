# SPDX-License-Identifier: GPL-2.0-or-later
"""Marks that a peer or a guest has left behind refuse no use that is due. Those of a living stranger do."""

from __future__ import annotations

from typing import Any

import pytest

from tools.lab.cluster import Cluster
from tools.lab.ends import GATE_DOWN
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import lvm
from tools.lab.uses.ways import MOUNT_POINT

pytestmark = pytest.mark.disruptive

AGENT = (
    "mkdir -p /run/resource-agents && env OCF_ROOT=/usr/lib/ocf OCF_RESOURCE_INSTANCE=shop OCF_RESKEY_vgname=shop"
    " OCF_RESKEY_vg_access_mode=system_id /usr/lib/ocf/resource.d/heartbeat/LVM-activate"
)
VOLUME = "/dev/shop/books"
START = f"{AGENT} start && mount {VOLUME} {MOUNT_POINT}"
STOP = f"umount {MOUNT_POINT} && {AGENT} stop"
LONG_S = 240


def guest_on(device: str) -> str:
    machine = "qemu-system-x86_64 -M none -nodefaults -display none -S -monitor stdio"
    return f"echo quit | {machine} -blockdev driver=host_device,node-name=disk,filename={device}"


def name_nodes(cluster: Cluster, source: str) -> None:
    for number, node in enumerate(cluster.nodes, 1):
        lvm.configure_all(node)
        node.put("/etc/machine-id", f"{number:032x}\n")
        node.put("/run/system-id", f"filed{number}\n")
        node.put(
            "/etc/lvm/lvmlocal.conf",
            f'global {{ system_id_source = "{source}" system_id_file = "/run/system-id" }}\n'
            f'local {{ system_id = "local{number}" }}\n',
        )


def create_group(story: Story, node: Node, disk: str) -> None:
    story.works(node, f"vgcreate -qy shop {disk} && lvcreate -qy -L8M -n books shop && mkfs.ext4 -qF {VOLUME}", LONG_S)


def refusal(cluster: Cluster, node: Node, command: str, veto: str) -> dict[str, Any]:
    """The command must fail by this veto, or for "" by none, and write nothing."""
    before, since = cluster.now_ns(node), cluster.ext4.mark()
    assert not node.run(command, LONG_S).ok
    record = next(each for each in cluster.new_records(node, before) if each["effect"] == "refuse")
    assert record.get("veto") == veto, record
    assert not cluster.ext4.writes_of(node, since=since)
    return record


def remedy_of(cluster: Cluster, record: dict[str, Any]) -> str:
    return cluster.cli(record["remedy"].rpartition(": enforcer ")[2])


@pytest.mark.parametrize("source", ["uname", "machineid", "lvmlocal", "file", "appmachineid"])
def test_the_agent_moves_a_group_by_its_system_id(story: Story, cluster: Cluster, one: Node, two: Node, source: str):
    name_nodes(cluster, source)
    if source == "uname":  # a daemon that had seen the lease of the metadata go would know this name already
        cluster.stop_daemon(two)
    create_group(story, one, one.device(cluster.ext4))
    story.works(one, f"mount {VOLUME} {MOUNT_POINT} && echo {source} >{MOUNT_POINT}/file", LONG_S)
    if source == "uname":
        cluster.ready(two, daemon=cluster.start_daemon(two))
        assert "node-1" in refusal(cluster, two, START, "")["reason"]  # a new system ID needs all volumes
    story.works(one, STOP, LONG_S)
    story.works(two, f"{START} && grep -x {source} {MOUNT_POINT}/file", LONG_S)
    story.works(two, f"umount {MOUNT_POINT} && vgremove -qy shop", LONG_S)


def test_the_remedy_frees_the_group_of_a_peer_in_audit_mode_that_is_off(
    story: Story, cluster: Cluster, one: Node, two: Node, spoils: None
):
    name_nodes(cluster, "lvmlocal")
    one.put("/run/policy.d/10-san.toml", cluster.policy.replace('"enforce"', '"audit"'))
    assert "generation" in cluster.ask(one, "policy-reload")
    create_group(story, one, one.device(cluster.ext4))
    story.works(one, f"{AGENT} stop", LONG_S)
    record = refusal(cluster, two, START, "lvm-system-id")
    assert "node-1 does not enforce" in record["reason"]
    one.power_off()
    story.works(two, remedy_of(cluster, record), LONG_S)
    story.works(two, START, LONG_S)


def test_a_foreign_system_id_lets_qemu_have_the_disk_and_nobody_a_volume(story: Story, cluster: Cluster, one: Node):
    name_nodes(cluster, "lvmlocal")
    disk = one.device(cluster.ext4)
    story.works(one, "sed -i s/local1/guest/ /etc/lvm/lvmlocal.conf")
    create_group(story, one, disk)  # its volume stays active, because LVM activates none of a foreign group
    story.works(one, "sed -i s/guest/local1/ /etc/lvm/lvmlocal.conf")
    cluster.wait_free(one, disk)
    pretender = f"cp /bin/dd /run/qemu-system-x86_64 && /run/qemu-system-x86_64 if=/dev/zero of={disk} count=1"
    refusal(cluster, one, pretender, "lvm-system-id")
    story.works(one, guest_on(disk), LONG_S)
    cluster.wait_free(one, disk)
    refusal(cluster, one, guest_on(VOLUME), "lvm-system-id")
    record = refusal(cluster, one, f"mount {VOLUME} {MOUNT_POINT}", "lvm-system-id")
    story.works(one, remedy_of(cluster, record), LONG_S)
    story.works(one, f"mount {VOLUME} {MOUNT_POINT} && umount {MOUNT_POINT} && dmsetup remove shop-books", LONG_S)


def test_the_mmp_mark_of_a_stranger_lets_qemu_start_once_it_is_off(
    story: Story, cluster: Cluster, one: Node, two: Node, spoils: None
):
    story.works(two, GATE_DOWN, LONG_S)
    theirs, disk = two.device(cluster.ext4), one.device(cluster.ext4)
    story.works(
        two, f"hostname guest && mkfs.ext4 -qFF -O mmp {theirs} && mount {theirs} {MOUNT_POINT} && sync", LONG_S
    )
    mount = f"mount {disk} {MOUNT_POINT}"
    assert "still being written" in refusal(cluster, one, guest_on(disk), "ext4-mmp")["reason"]
    remedy = remedy_of(cluster, refusal(cluster, one, mount, "ext4-mmp"))
    assert "still being written" in one.run(f"{remedy} 2>&1", LONG_S).out
    two.power_off()
    story.works(one, guest_on(disk), LONG_S)
    cluster.wait_free(one, disk)
    refusal(cluster, one, mount, "ext4-mmp")
    story.works(one, remedy, LONG_S)
    story.works(one, mount, LONG_S)


def test_an_ext4_with_mmp_mounts_after_a_power_cut_of_both_nodes(
    story: Story, cluster: Cluster, one: Node, two: Node, spoils: None
):
    """The mark has the host name node1, and the store knows the node as node-1."""
    disk = one.device(cluster.ext4)
    story.works(one, f"mkfs.ext4 -qFF -O mmp {disk} && mount {disk} {MOUNT_POINT}", LONG_S)
    story.works(one, f"echo books >{MOUNT_POINT}/file && sync")
    cluster.switch_off()
    for node in (one, two):
        node.start(wait=False)
    for node in (one, two):  # the old holder has freed its leases before the other daemon starts
        node.wait_up()
        cluster.ready(node, daemon=cluster.furnish(node))
        cluster.wait_free(node, node.device(cluster.ext4), 60)
    two.put("/run/policy.d/10-san.toml", cluster.policy.replace('deadline = "15s"', ""))  # the default is 20 s
    assert "generation" in cluster.ask(two, "policy-reload")
    story.works(two, f"mount {two.device(cluster.ext4)} {MOUNT_POINT} && grep -x books {MOUNT_POINT}/file", LONG_S)
