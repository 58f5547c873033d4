# SPDX-License-Identifier: GPL-2.0-or-later
"""The hold in this machine's own initramfs of Debian. The guest never leaves it, so it needs no image and no daemon.

tests/vm/systems/test_hold.py has whole systems, and dracut.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from enforcer._hold import listing
from enforcer.install import layout
from tools.lab import kvm, real_initramfs
from tools.lab.disk import SharedDisk
from tools.lab.kernels import Kernel
from tools.lab.lab import Lab
from tools.lab.vm import Node

WWN = 0x5000C50015EA7400
*LISTED, LOCAL = (SharedDisk(name, 32 << 20, WWN + n) for n, name in enumerate(("md0", "md1", "lvm", "local")))
UUIDS = {"shared": "1" * 32, "local": "2" * 32}
MARK_AT = (32 << 20) - 512
# The guest divides the storage's log into periods, by a write to the last sector of each listed disk.
MARK = f"for each in $LISTED; do dd if=/dev/zero of=$each seek={MARK_AT // 512} count=1 oflag=direct status=none; done"
# It runs before Debian's init, and so before udev.
CREATE = f"""#!/bin/sh -e
export PATH=/sbin:/bin
mkdir -p /proc /sys /dev; mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
modprobe -a virtio_pci virtio_scsi sd_mod raid1 dm_raid
disk() {{ # NUMBER
    until found=$(ls /sys/bus/scsi/devices/0:0:$1:0/block) && [ -b "/dev/$found" ]; do sleep 0.1; done 2> /dev/null
    echo "/dev/$found"
}}
mirror() {{ MDADM_NO_UDEV=1 mdadm -q --create "$@" --run --force -l 1 --assume-clean --bitmap=internal; }}
lvm() {{ DM_DISABLE_UDEV=1 command lvm "$@" --config 'activation/monitoring=0 backup {{ backup=0 archive=0 }}'; }}
mirror /dev/md0 -n 2 --name shared --uuid {UUIDS["shared"]} $(disk 0) $(disk 1)
mirror /dev/md1 -n 1 --name local --uuid {UUIDS["local"]} $(disk 3)
MDADM_NO_UDEV=1 mdadm -q --stop /dev/md0 /dev/md1
lvm vgcreate -q shared $(disk 2)
lvm lvcreate -qy -n mirror -L 4m --type raid1 --nosync --alloc anywhere -Zn -Wn shared
lvm vgchange -q -an shared
export LISTED="$(disk 0) $(disk 1) $(disk 2)"
{MARK}
rm -rf /run/* /dev/shared; umount /dev /sys /proc
exec /init
"""
# It runs while the boot waits for its root, after mdadm's first scan. Only another scan can bring the local array
# back. That one is the last resort, which Debian's script takes in its 20th round.
# For the control, the disks arrive again under another command line. That saves a second boot.
REPORT = f"""#!/bin/sh
[ "$1" = prereqs ] && echo mdadm && exit 0
report() {{
    udevadm settle
    echo "lab: $1:" $(ls /dev/md 2> /dev/null) $(cat /sys/block/dm-*/dm/name 2> /dev/null | grep -v _r)
}}
report "first scan"
mdadm -q --stop /dev/md/local; udevadm settle
echo 19 > /run/count.mdadm.initrd; /scripts/local-block/mdadm
report "last scan"
{MARK}
echo enforcer.hold=off > /run/cmdline; mount -o bind /run/cmdline /proc/cmdline
udevadm trigger --action=add $LISTED
report "without the hold"
poweroff -f
"""
FILES = {
    **{path: file.text for path, file in layout.shipped(Path("/usr")).items() if "hold" in Path(path).name},
    f"/{listing.LIST}": listing.Listing(tuple(f"hold:{listing.pattern(disk.wwid)}/*/*" for disk in LISTED)).text(),
    "/etc/mdadm/mdadm.conf": "".join(f"ARRAY /dev/md/{name} UUID={uuid}\n" for name, uuid in UUIDS.items()),
    "/etc/initramfs-tools/modules": "virtio_pci\nvirtio_scsi\nsd_mod\n",
    "/etc/initramfs-tools/scripts/local-block/lab": REPORT,
    "/etc/initramfs-tools/scripts/lab/create": CREATE.replace("\n", '\n[ "$1" != prereqs ] || exit 0\n', 1),
}
# The system's group has got its second disk since the list was made. The guest tells the list the UUIDs.
CREATE_SYSTEM = (
    CREATE[: CREATE.index("mirror /dev/md0")]
    + f"""
lvm vgcreate -q own $(disk 0) $(disk 1)
lvm lvcreate -qy -an -Zn -n root -L 8m -i 2 own
lvm lvcreate -qy -an -Zn -n exempt -L 4m own
lvm lvcreate -qy -an -Zn -n plain -L 4m own
lvm lvcreate -qy -n mirror -L 4m --type raid1 --nosync -Zn -Wn own
lvm vgchange -q -an own
uuid() {{ echo $(lvm $1s --noheadings -o $1_uuid $2); }}
cat > /{listing.LIST} << END
rules='hide:uuid/$(uuid pv $(disk 0)) hold:naa.*/*/*'
system=$(uuid lv own/root) exempt=$(uuid lv own/exempt) groups=$(uuid vg own)
END
rm -rf /run/* /dev/own; umount /dev /sys /proc
exec /init
"""
)
REPORT_SYSTEM = (
    REPORT[: REPORT.index('report "first scan"')]
    + """
report "at first"
lvm lvchange -an own/exempt; udevadm trigger --action=add -s block
report "after the disks have come again"
poweroff -f
"""
)
SYSTEM_FILES = FILES | {
    "/etc/initramfs-tools/scripts/local-block/lab": REPORT_SYSTEM,
    "/etc/initramfs-tools/scripts/lab/create": CREATE_SYSTEM.replace("\n", '\n[ "$1" != prereqs ] || exit 0\n', 1),
}
# The result must not depend on what else this machine has, or on its own disks.
# The coldplug of all other devices would take most of the time.
ONLY_STORAGE = """
rm -rf /etc/lvm/devices /etc/lvm/lvmlocal.conf /etc/initramfs-tools/hooks/* /etc/udev/rules.d/*
cd /usr/share/initramfs-tools
ls hooks | grep -vxE 'dmsetup|enforcer-hold|klibc-utils|kmod|lvm2|mdadm|udev|zz-busybox' | (cd hooks; xargs rm -f)
rm -f scripts/local-top/* scripts/local-premount/*
sed -i '/trigger --type=subsystems/d; s/trigger --type=devices/& -s block/' scripts/init-top/udev
"""


def build(kernel: Kernel, files: dict[str, str]) -> bytes:
    """Unpack it here too, which spares the emulated CPU that work."""
    made = real_initramfs.build(Path("/"), kernel, "initramfs-tools", files, before=ONLY_STORAGE)
    return subprocess.run(["zstd", "-dc"], input=made, capture_output=True, check=True).stdout


@pytest.fixture
def node(request: pytest.FixtureRequest) -> Iterator[Node]:
    """A machine that is switched off, beside blank disks."""
    lab = Lab(request.config.getoption("--kernel"), 1, [*LISTED, LOCAL], etcd=False, memory_mib=256)
    try:
        (made,) = lab.nodes
        made.initramfs.write_bytes(build(lab.kernel, getattr(request, "param", FILES)))
        made.accel = kvm.accelerator(lab.kernel)
        for disk in lab.disks:
            disk.start(lab.workdir)
        yield made
    finally:
        lab.stop()


def reports(node: Node) -> dict[str, list[str]]:
    """Boot, and return the arrays and volumes that have run at each moment."""
    node.append = "rdinit=/scripts/lab/create root=/dev/late"
    node.start(wait=False)
    try:
        node.wait_gone(300)
    finally:
        print(console := node.console.read_text(errors="replace"))
    return {moment: names.split() for moment, names in re.findall("lab: (.+):(.*)", console)}


@pytest.mark.parametrize("node", [SYSTEM_FILES], indirect=True, ids=["a group on listed disks"])
def test_only_the_exempt_volumes_of_the_systems_group_start_and_only_once(node: Node) -> None:
    assert reports(node) == {
        "at first": ["own-root", "own-exempt"],
        "after the disks have come again": ["own-root"],
    }


@pytest.mark.ci
def test_only_the_local_mirror_starts_and_no_listed_disk_is_written_until_the_hold_is_off(node: Node) -> None:
    assert reports(node) == {
        "first scan": ["local"],
        "last scan": ["local"],
        "without the hold": ["local", "shared", "shared-mirror"],
    }
    periods = {disk.name: "".join("|w"[each.offset != MARK_AT] for each in disk.writes_of(node)) for disk in LISTED}
    _, held, free = zip(*(each.split("|") for each in periods.values()), strict=True)
    assert not any(held) and all(free), periods
