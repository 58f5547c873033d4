# SPDX-License-Identifier: GPL-2.0-or-later
"""A mirror from before the installation loses a storage array, and is then moved in order."""

from __future__ import annotations

from dataclasses import dataclass

import lab_zfs
import pytest
from lab_pools import scene

from tools.lab.ends import GATE_DOWN

pytestmark = pytest.mark.usefixtures("spoils")

LVM = "--config 'devices/use_devicesfile=0 activation{udev_sync=0 udev_rules=0 monitoring=0} backup/backup=0'"
OFFLINE = "echo offline > /sys/block/${B#/dev/}/device/state"


@dataclass(frozen=True)
class Mirror:
    """``create`` and ``start`` leave it mounted at $M. ``start`` does without the disk B."""

    modules: str
    create: str
    stop: str
    start: str
    settings: str = ""


def _lvm_raid(settings=""):
    return Mirror(
        "dm_raid raid1",
        create=f"""vgcreate {LVM} life $A $B; lvcreate {LVM} -yZn -m1 -L8M -n books life
            until dmsetup status life-books | grep ' AA .* idle'; do sleep 0.2; done
            dmsetup mknodes; mkfs.ext4 -qF /dev/mapper/life-books; mount /dev/mapper/life-books $M""",
        stop=f"umount $M; vgchange {LVM} -an life",
        start=f"vgchange {LVM} -ay life; dmsetup mknodes; mount /dev/mapper/life-books $M",
        settings=settings,
    )


MIRRORS = {
    "md": Mirror(
        "raid1",
        create="""mdadm -C /dev/md0 -R -l1 -n2 -e1.2 --assume-clean --homehost any $A $B
            mkfs.ext4 -qF /dev/md0; mount /dev/md0 $M""",
        stop="umount $M; mdadm --stop /dev/md0",
        start="mdadm --assemble --run /dev/md0 $A; mount /dev/md0 $M",
    ),
    "lvm-raid": _lvm_raid(),
    "lvm-raid-leased-whole": _lvm_raid('[lvm]\nwhole_groups = ["life"]\n'),
    "btrfs": Mirror(
        "btrfs",
        create="mkfs.btrfs -qKM -d raid1 -m raid1 $A $B; mount -t btrfs $A $M",
        stop="umount $M",
        start="mount -t btrfs -o degraded $A $M",
    ),
    "zfs": Mirror(
        "",
        create="zpool create -o cachefile=none -O mountpoint=$M tank mirror $A $B",
        stop="zpool export tank",
        start="partx -a $A || true; udevadm settle; zpool import -d ${A}1 tank",
    ),
}


@pytest.mark.parametrize("mirror", MIRRORS.values(), ids=MIRRORS)
def test_an_older_mirror_with_a_dead_half_moves(cluster, mirror):
    if not mirror.modules:
        lab_zfs.furnish(cluster)
    with scene(cluster, 2, 160) as s:
        s.preamble = "export DM_DISABLE_UDEV=1"
        s.on_both(lambda node: mirror.modules and s.works(node, f"modprobe -a {mirror.modules}"))
        if mirror.settings:
            s.on_both(lambda node: s.works(node, f"echo '{mirror.settings}' >> /etc/enforcer/enforcer.toml"))
            s.restart(s.two)
        s.one.run(GATE_DOWN, 120, check=True)
        s.works(s.one, mirror.create)
        s.start(s.one)
        s.wait_holders(s.one, ("A", "B", "pool"))
        s.on_both(lambda node: s.works(node, OFFLINE))
        s.works(s.one, f"touch $M/new; sync $M; {mirror.stop}")
        s.works(s.two, f"{mirror.start}; test -e $M/new; {mirror.stop}")
        s.wait_holders()
