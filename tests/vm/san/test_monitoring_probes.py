# SPDX-License-Identifier: GPL-2.0-or-later
"""Looking is not using: monitoring on the standby takes no disk from its holder, and a failover still does."""

from __future__ import annotations

from lab_paths import refusal, restart, works
from lab_reserved import end, fails, filesystems, roles, writer, writes_on

from tools.lab import pace
from tools.lab.san.fabric import ISCSI
from tools.lab.san.initiator import Initiator

SETTINGS = "/etc/enforcer/enforcer.toml"
AGENT = """#!/bin/sh
grep -q '^action=metadata' && echo '<action name="off" />' && exit 0
touch /run/agent-called; exit 1
"""
FENCING = '[fencing]\non_demand = true\n[fencing.node-1]\nagent = "/run/fence_none"\n'
# These open the disk exclusively, or for writing.
CLAIMING = (
    "tune2fs -l {}",
    "e2label {}",
    "e2freefrag {}",
    "e2fsck -n {}",
    "resize2fs -P {}",
    "e2image {} /run/image",
    "parted -s {} unit s print",
    "parted -lms",
    "partprobe -d {}",
    "gdisk -l {}",
    "sgdisk -p {}",
    "wipefs -n -a {}",
    "xfs_info {}",
    "sg_ses {}",
)
READING = (
    "lsblk -f",
    "blkid -p {}",
    "fdisk -l {}",
    "dumpe2fs -h {}",
    "smartctl -d scsi -i {}",
    "sg_inq {}",
    "sg_readcap {}",
    "sg_persist -n -i -k {}",
    "multipath -ll",
    "pvs",
    "mdadm --examine --scan",
    "cryptsetup isLuks {}",
)
LUKS = "echo lab >/run/key; cryptsetup -d /run/key"
QEMU = "qemu-system-x86_64 -M none -nodefaults -display none -daemonize -blockdev host_device,node-name=d,filename={}"
# How the disk is made, and how a failover begins.
FAILOVERS = {
    "e2fsck": ("mkfs.ext4 -qF -E nodiscard {} 8M", "e2fsck -p {}"),
    "cryptsetup": (f"{LUKS} luksFormat -q --type luks1 --pbkdf-force-iterations 1000 {{}}", f"{LUKS} open {{}} luks"),
    "xfs_repair": ("mkfs.xfs -qfK {}", "xfs_repair {}"),
    "qemu": ("true", QEMU),
}


def lose_the_store(san, watcher, count):
    """Cut node-1 off from etcd alone, and wait until its leases could be taken."""
    san.nodes[0].link(False)

    def states():
        return [lease["liveness"] for lease in san.leases(watcher)]

    pace.until(2 * san.ttl_s + 30, lambda: states() == ["preemptible"] * count, states, every_s=1)


def test_inventory_on_the_standby_takes_nothing_from_a_holder_without_the_store(reserved):
    san, (one, two) = reserved, reserved.nodes
    two.put("/run/fence_none", AGENT, 0o755)
    two.put(SETTINGS, two.get(SETTINGS).decode() + FENCING)
    restart(san, two)
    (stack,) = filesystems(san, san.lun)
    works(san, one, f"{stack.mount} && echo synced >{stack.place}/f && sync -f {stack.place}")
    running = writer(one, f"{stack.place}/busy")
    lose_the_store(san, two, 1)

    for command in CLAIMING:
        refused = refusal(san, two, f"{command.format(stack.device)} </dev/null; false")
        assert "starts no takeover" in refused["reason"], command
    for command in READING:
        assert two.run(f"{command.format(stack.device)} </dev/null", 120).rc != 127, command
    assert "in use" in two.run(f"mkfs.ext4 -F {stack.device} 2>&1", 120).out
    writes_on(running)
    assert roles(san, san.lun) == {"node-1": "writer"}
    assert not two.run("test -e /run/agent-called").ok and not san.array.writes(san.lun, two)

    works(san, two, f"{stack.mount} && grep -x synced {stack.place}/f")
    fails(running)
    end(running)


def test_the_commands_with_which_a_failover_begins_take_over_at_their_first_try(reserved):
    san, (one, two) = reserved, reserved.nodes
    sizes = {name: 320 if name == "xfs_repair" else 32 for name in FAILOVERS}
    volumes = {name: san.array.create(f"v{n}", ISCSI, sizes[name], lun=n + 2) for n, name in enumerate(FAILOVERS)}
    for initiator in san.initiators.values():
        initiator.rescan(ISCSI)
    for name, volume in volumes.items():
        for initiator in san.initiators.values():
            initiator.wait_for(volume)
        works(san, one, FAILOVERS[name][0].format(Initiator.device(volume)), 300)
        one.spawn(f"exec sleep 900 3<>{Initiator.device(volume)}")
    pace.until(60, lambda: all(roles(san, each) == {"node-1": "writer"} for each in volumes.values()), "no holder")
    two.run("modprobe -a dm-crypt xts", 120, check=True)  # inside the table's load, that can outlast its permit
    lose_the_store(san, two, len(volumes))
    for name, volume in volumes.items():
        works(san, two, FAILOVERS[name][1].format(Initiator.device(volume)), 300)
        assert roles(san, volume)["node-1"] == "evicted", name
