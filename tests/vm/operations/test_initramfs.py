# SPDX-License-Identifier: GPL-2.0-or-later
"""The hold in this machine's own initramfs of Debian. The guest never leaves it, so it needs no image and no daemon.

tests/vm/systems/test_hold_roots.py has whole systems, and dracut.
"""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from enforcer.boot.hold import hold_list
from enforcer.install import layout
from tools.lab import kernels
from tools.lab.kernels import Kernel
from tools.lab.lab import Lab
from tools.lab.machines import kvm
from tools.lab.machines.disk import SharedDisk
from tools.lab.systems import real_initramfs

WWN = 0x5000C50015EA7400
UUIDS = {"shared": ":".join(["1" * 8] * 4), "own": ":".join(["2" * 8] * 4)}
ROOT = "33333333-3333-4333-8333-333333333333"
MARK_AT = (32 << 20) - 512
# The guest divides the storage's log into periods, by a write to the last sector of each shared disk.
MARK = f"for each in $SHARED; do dd if=/dev/zero of=$each seek={MARK_AT // 512} count=1 oflag=direct status=none; done"
# It runs before Debian's init, and so before udev.
CREATE = """#!/bin/sh -e
[ "$1" != prereqs ] || exit 0
export PATH=/sbin:/bin MDADM_NO_UDEV=1
mkdir -p /proc /sys /dev; mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
modprobe -a virtio_pci virtio_scsi sd_mod raid1 dm_raid
disk() {{ # NUMBER
    until found=$(ls /sys/bus/scsi/devices/0:0:$1:0/block) && [ -b "/dev/$found" ]; do sleep 0.1; done 2> /dev/null
    echo "/dev/$found"
}}
mirror() {{ mdadm -q --create "$@" --run --force -l 1 -n 1 --assume-clean --bitmap=internal; }}
lvm() {{ DM_DISABLE_UDEV=1 command lvm "$@" --config 'activation/monitoring=0 backup {{ backup=0 archive=0 }}'; }}
{stacks}
{mark}
rm -rf /run/* /dev/shared /dev/plain; umount /dev /sys /proc; unset MDADM_NO_UDEV
exec /init
"""
# It runs while the boot waits for its root, after mdadm's first scan.
REPORT = """#!/bin/sh
[ "$1" = prereqs ] && echo mdadm enforcer-hold && exit 0
report() {{
    udevadm settle
    names=$({{ ls /dev/md; cat /sys/block/dm-*/dm/name; cd /dev; ls -d bcache[0-9]; }} 2> /dev/null)
    echo "lab: $1:" $(echo "$names" | grep -v _r | sort)
}}
{steps}
poweroff -f
"""
FILES = {
    **{path: file.text for path, file in layout.shipped(Path("/usr")).items() if re.search("hold$|image$", path)},
    f"/{hold_list.LIST}": "",
    "/etc/mdadm/mdadm.conf": "".join(f"ARRAY /dev/md/{name} UUID={uuid}\n" for name, uuid in UUIDS.items()),
    "/etc/initramfs-tools/modules": "virtio_pci\nvirtio_scsi\nsd_mod\n",
}
# The result must not depend on what else this machine has, or on its own disks.
# The coldplug of all other devices would take most of the time.
ONLY_STORAGE = """
rm -rf /etc/lvm/devices /etc/lvm/lvmlocal.conf /etc/initramfs-tools/hooks/* /etc/udev/rules.d/*
cd /usr/share/initramfs-tools
ls hooks | grep -vxE 'dmsetup|enforcer-hold|klibc-utils|kmod|lab|lvm2|mdadm|udev|zz-busybox' | (cd hooks; xargs rm -f)
rm -f scripts/local-top/* scripts/local-premount/*
sed -i '/trigger --type=subsystems/d; s/trigger --type=devices/& -s block/' scripts/init-top/udev
"""


def build(kernel: Kernel, files: dict[str, str]) -> bytes:
    """Unpack it here too, which spares the emulated CPU that work."""
    made = real_initramfs.build(Path("/"), kernel, "initramfs-tools", files, before=ONLY_STORAGE)
    return subprocess.run(["zstd", "-dc"], input=made, capture_output=True, check=True).stdout


def boot(request: pytest.FixtureRequest, disks: int, stacks: str, steps: str, files: dict[str, str]):
    """Create stacks on blank disks, and boot. Returns what has run at each moment, and the log of each shared disk.

    A log has a "w" for each write, and a "|" for each mark.
    """
    scripts = {
        "/etc/initramfs-tools/scripts/lab/create": CREATE.format(stacks=stacks, mark=MARK),
        "/etc/initramfs-tools/scripts/local-block/lab": REPORT.format(steps=steps),
    }
    blank = [SharedDisk(f"disk{number}", 32 << 20, WWN + number) for number in range(disks)]
    lab = Lab(request.config.getoption("--kernel"), 1, blank, etcd=False, memory_mib=256)
    try:
        (node,) = lab.nodes
        node.initramfs.write_bytes(build(lab.kernel, FILES | scripts | files))
        node.accel, node.append = kvm.accelerator(lab.kernel), "rdinit=/scripts/lab/create root=/dev/late"
        for disk in lab.disks:
            disk.start(lab.workdir)
        node.start(wait=False)
        try:
            node.wait_gone(300)
        finally:
            print(console := node.console.read_text(errors="replace"))
        logs = ["".join("|w"[each.offset != MARK_AT] for each in disk.writes_of(node)) for disk in lab.disks]
    finally:
        lab.stop()
    started = {moment: names.split() for moment, names in re.findall("lab: (.+):(.*)", console)}
    return started, [log for log in logs if "|" in log]


def test_an_image_without_the_hold_has_no_trace_of_it(request):
    """The removal of the package builds such an image, while its files are still there."""
    kernel = kernels.newest(request.config.getoption("--kernel"))
    on = FILES | {real_initramfs.LAST_LIST: f"root {ROOT}\n"}
    off = {path: text for path, text in on.items() if path != f"/{hold_list.LIST}"}
    failing = on | {"/usr/lib/enforcer/image": "exit 1\n"}
    assert b"scripts/local-block/enforcer-hold" in build(kernel, on)
    assert [b"enforcer" in build(kernel, files) for files in (off, failing)] == [False, False]


@pytest.mark.ci
def test_only_the_systems_mirror_starts_and_no_shared_disk_is_written_also_by_a_script(request):
    stacks = f"""
mirror /dev/md0 --name shared --uuid {UUIDS["shared"]} $(disk 0)
mirror /dev/md1 --name own --uuid {UUIDS["own"]} $(disk 2)
mdadm -q --stop /dev/md0 /dev/md1
lvm vgcreate -q shared $(disk 1)
lvm lvcreate -qy -n mirror -L 4m --type raid1 --nosync --alloc anywhere -Zn -Wn shared
lvm vgchange -q -an shared
export SHARED="$(disk 0) $(disk 1)"
"""
    # Only another scan can bring the array back. That one is the last resort, which Debian takes in its 20th round.
    # For the control, the disks arrive again without any settings. That saves a second boot.
    steps = f"""
report "first scan"
mdadm -q --stop /dev/md/own; udevadm settle
echo 19 > /run/count.mdadm.initrd; /scripts/local-block/mdadm; lvm vgchange -ay --sysinit
report "last scan"
{MARK}
rm /etc/lvm/*.conf /etc/mdadm.conf; echo HOMEHOST '<ignore>' > /etc/mdadm/mdadm.conf; /usr/lib/enforcer/image leave
udevadm trigger --action=add $SHARED
report "without the hold"
"""
    started, logs = boot(request, 3, stacks, steps, {real_initramfs.LAST_LIST: f"md {UUIDS['own']}\n"})
    assert started == {
        "first scan": ["own"],
        "last scan": ["own"],
        "without the hold": ["own", "shared", "shared-mirror"],
    }
    assert len(logs) == 2 and all(re.fullmatch(r"w+\|\|w+", log) for log in logs), logs


def test_the_search_admits_what_has_a_uuid_of_the_system_and_writes_to_nothing_else(request):
    """One array has a group with the name of the system's, and one has left that group."""
    hook = f"""#!/bin/sh -e
[ "$1" != prereqs ] || {{ echo udev; exit; }}
. /usr/share/initramfs-tools/hook-functions
copy_exec /usr/sbin/make-bcache; copy_exec /lib/udev/bcache-register; manual_add_modules bcache
cp /lib/udev/rules.d/69-bcache.rules "$DESTDIR/lib/udev/rules.d"; mke2fs -q -U {ROOT} "$DESTDIR/filesystem" 256k
"""
    stacks = """
mirror /dev/md0 --name twin $(disk 0); lvm vgcreate -q own /dev/md0; lvm lvcreate -qy -an -Zn -n root -L 4m own
mdadm -q --stop /dev/md0
mirror /dev/md1 --name left $(disk 1); mirror /dev/md2 --name grown $(disk 2); mirror /dev/md3 --name bare $(disk 3)
lvm vgcreate -q own /dev/md1 /dev/md2; lvm lvcreate -qy -an -Zn -n root -L 4m own /dev/md2
lvm lvcreate -qy -an -Zn -n data -L 4m own /dev/md2; lvm vgsplit -q own left /dev/md1
lvm vgcreate -q plain $(disk 4)
for name in other copy renamed; do lvm lvcreate -qy -Zn -Wn -n $name -L 4m plain; done
for each in /dev/md3 /dev/mapper/plain-copy; do dd if=/filesystem of=$each conv=fsync status=none; done
lvm vgchange -q -an plain
make-bcache -B $(disk 5) -C $(disk 6) -b 16k > /dev/null; make-bcache -B $(disk 7) > /dev/null
{
    echo group $(lvm vgs --noheadings -o vg_uuid own); echo volume $(lvm lvs --noheadings -o lv_uuid plain/renamed)
    echo bcache $(blkid -p -o value -s UUID $(disk 5))
} >> /etc/enforcer-system
mdadm -q --stop /dev/md1 /dev/md2 /dev/md3
export SHARED="$(disk 0) $(disk 1) $(disk 4) $(disk 7)"
"""
    steps = """
report "at first"
for round in 1 2; do sleep 3; /scripts/local-block/enforcer-hold /dev/late; udevadm settle; done
report "overdue"; echo "lab: caches:" $(ls -d /sys/fs/bcache/*-* | wc -l)
"""
    files = {real_initramfs.LAST_LIST: f"lv own/root\nroot {ROOT}\n", "/usr/share/initramfs-tools/hooks/lab": hook}
    started, logs = boot(request, 8, stacks, steps, files)
    assert started == {
        "at first": ["bcache0"],
        "overdue": ["bare", "bcache0", "grown", "own-root", "plain-copy", "plain-renamed"],
        "caches": ["1"],
    }
    assert len(logs) == 4 and all(log.endswith("|") for log in logs), logs
