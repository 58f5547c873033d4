# SPDX-License-Identifier: GPL-2.0-or-later
"""The gate does not stand in the way of what LVM can do with a volume, while another node uses its neighbour."""

from __future__ import annotations

import pytest

from tools.lab import pace
from tools.lab.uses import lvm
from tools.lab.uses.volumes import touches

MODULES = "dm_cache dm_cache_smq dm_writecache dm_thin_pool dm_raid raid1 dm_integrity"
FILL = "mount /dev/vg/{} /run/m && head -c 1M /dev/urandom > /run/m/f && sync && md5sum < /run/m/f"
READ_ANEW = "echo 3 > /proc/sys/vm/drop_caches; md5sum < /run/m/f"
IN_SYNC = "until lvs --noheadings -o sync_percent vg/x | grep -q 100; do sleep 1; done"
CONVERSIONS = {
    "cache pool": (
        "lvcreate -qy --type cache-pool --poolmetadatasize 4M -L 16M -n fast vg",
        "lvconvert -qy --type cache -Zy --cachepool vg/fast vg/x",
        "lvconvert -qy --uncache vg/x",
    ),
    "cache volume": (
        "lvcreate -qy -an -Zn -L 16M -n fast vg",
        "lvconvert -qy --type cache --cachevol vg/fast vg/x",
        "lvconvert -qy --splitcache vg/x",
    ),
    "write cache": (
        "lvcreate -qy -an -Zn -L 16M -n fast vg",
        "lvconvert -qy --type writecache --cachevol vg/fast vg/x",
        "lvconvert -qy --splitcache vg/x",
    ),
    "raid": (
        "lvconvert -qy --type raid1 -m1 vg/x",
        IN_SYNC,
        "lvrename -q vg/x z && lvextend -qL +2M vg/z && lvrename -q vg/z x",
        IN_SYNC,
        "lvconvert -qy --splitmirrors 1 -n copy vg/x",
    ),
    "integrity": (
        "lvconvert -qy --type raid1 -m1 vg/x",
        IN_SYNC,
        "umount /run/m && lvconvert -qy --raidintegrity y vg/x && mount /dev/vg/x /run/m",
        "lvconvert -qy --raidintegrity n vg/x",
        "lvconvert -qy -m0 vg/x",
    ),
    "mirror": ("lvconvert -qy -i1 --type mirror -m1 --alloc anywhere vg/x", "lvconvert -qy -m0 vg/x"),
    "merge": (
        "lvcreate -qs -L 4M -n before vg/x && lvextend -qL +2M vg/before",
        "rm /run/m/f && umount /run/m",
        "lvconvert -qy -i1 --merge vg/before && mount /dev/vg/x /run/m",
    ),
    "thin": (
        "lvcreate -qy -L 16M -T vg/pool",
        "lvconvert -qy --type thin --thinpool vg/pool --originname base vg/x",
        "lvextend -qL +2M vg/pool && lvextend -q --poolmetadatasize +1M vg/pool",
        "lvcreate -qs -n snap vg/x && lvremove -qy vg/snap",
    ),
    "disks": ("vgreduce -q vg $B && pvremove -q $B", "vgextend -qy vg $B && pvresize -q $B", "vgrename -q vg other"),
}
IN_EACH_RUN = ("cache pool",)


@pytest.mark.parametrize(
    "name", [name if name in IN_EACH_RUN else pytest.param(name, marks=pytest.mark.soak) for name in CONVERSIONS]
)
def test_it_works_and_both_volumes_keep_their_data(vg, one, two, name):
    vg.make("x", "y")
    vg.works(one, f"modprobe -a {MODULES}")
    written = {one.name: vg.works(one, FILL.format("x")), two.name: vg.works(two, FILL.format("y"))}
    marks, neighbour = vg.marks(), vg.places_of(two, "y")
    for command in CONVERSIONS[name]:
        vg.works(one, command)
    assert {node.name: vg.works(node, READ_ANEW) for node in (one, two)} == written
    assert not [write for write in vg.writes(one, marks) if touches(write, neighbour)]


@pytest.mark.parametrize("by_command", [False, True])
def test_beside_another_nodes_volume_dmeventd_grows_a_thin_pool_only_by_a_command(vg, cluster, one, two, by_command):
    vg.make("y")
    vg.works(two, FILL.format("y"))
    settings = "activation { monitoring=1 thin_pool_autoextend_threshold=50 thin_pool_autoextend_percent=100 }\n"
    settings += 'dmeventd { thin_command = "/run/grow" }\n' * by_command
    one.put("/run/grow", f'#!/bin/sh\n{lvm.ENV} /usr/sbin/lvextend --use-policies "$1"\n', 0o755)
    one.put(f"{lvm.PLACE}/lvmlocal.conf", settings)
    since = cluster.now_ns(one)
    vg.works(one, "modprobe dm_thin_pool; dmeventd; lvcreate -qy -L 8M -V 16M -T vg/pool -n thin")
    vg.works(one, "dd if=/dev/urandom of=/dev/vg/thin bs=1M count=6 oflag=direct")

    def has_grown():
        return "16.00m" in vg.works(one, "lvs -o size vg/pool")

    def is_refused():
        return any(x["effect"] == "refuse" and "dmeventd" in str(x) for x in cluster.new_records(one, since))

    pace.until(60, has_grown if by_command else is_refused, "dmeventd has done nothing", every_s=3)
    assert has_grown() is by_command
