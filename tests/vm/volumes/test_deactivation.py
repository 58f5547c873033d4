# SPDX-License-Identifier: GPL-2.0-or-later
"""LVM takes a stack of maps down from the top, and the daemon gives their leases back meanwhile."""

import re

import pytest

POOL = "lvcreate -qy -L 8M -T vg/pool"
PLAIN = "lvcreate -qy -L 8M -n x vg"
BASE = "lvcreate -qy -an -Zn -pr -L 8M -n base vg"
STACKS = {
    "thin": f"{POOL} -V 8M -n x",
    "external origin": f"{BASE} && {POOL} && lvcreate -qs vg/base --thinpool vg/pool -n x",
    "snapshot": f"{PLAIN} && lvcreate -qs -L 8M -n snap vg/x",
    "raid": f"{PLAIN} --type raid1 -m1 --nosync",
}
TRACING = "/sys/kernel/tracing"
# The second int of struct gendisk is its minor number (include/linux/blkdev.h).
WATCH = f"""mountpoint -q {TRACING} || mount -t tracefs none {TRACING}; cd {TRACING}
echo 'r:opened dm_blk_open minor=+4($arg1):u32 error=$retval:s32' > kprobe_events
echo 1 > events/kprobes/opened/enable"""


def opened(vg, node):
    """The minor numbers of the maps that were opened since the last call. A removed map refuses, and is not held up."""
    return set(re.findall(r"minor=(\d+) error=0", vg.works(node, f"cat {TRACING}/trace && : > {TRACING}/trace")))


@pytest.mark.parametrize("stack", STACKS)
def test_nothing_opens_an_internal_map_during_a_deactivation(vg, one, stack):
    """LVM would leave an open one behind. That needs bad luck, so the opens themselves are watched."""
    vg.works(one, f"modprobe -a dm_thin_pool dm_raid raid1 && {STACKS[stack]} && mkfs.ext4 -qF /dev/vg/x")
    vg.works(one, WATCH)
    for _ in range(3):
        vg.works(one, "vgchange -qay vg && mount /dev/vg/x /run/m && umount /run/m")
        maps = vg.works(one, "dmsetup info -c --noheadings -o name,minor")
        internal = dict(re.findall(r"(vg-[a-z]+[-_]\w+):(\d+)", maps))
        assert internal and opened(vg, one)
        assert "No devices found" in vg.works(one, "vgchange -qan vg && dmsetup ls")
        assert not opened(vg, one).intersection(internal.values()), internal
        vg.wait_free()
