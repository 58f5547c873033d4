# SPDX-License-Identifier: GPL-2.0-or-later
"""A refused activation leaves no hidden part of a volume active. LVM would not activate that volume afterwards."""

from __future__ import annotations

import re

import pytest

from tools.lab.cluster import CHECKOUT

MAKE = "lvcreate -qy -Zn -Wn -an"
CACHE = f"{MAKE} -L 16M -n fast vg $B && lvconvert -qy --type cache --cachevol fast vg/x"
LAYERED = {
    "cache volume": f"{MAKE} -L 8M -n x vg $A && {CACHE}",
    "cached raid": f"lvcreate -qy -L 4M -n x --type raid1 -m1 --nosync vg && {CACHE}",
}
MAPS = "dmsetup ls | grep vg- || true"


@pytest.fixture
def vg(vg, cluster):
    for node in cluster.nodes:
        vg.works(node, "modprobe -a dm_cache dm_cache_smq dm_raid raid1")
    return vg


def takes_over(vg, one, two, why):
    assert why in vg.refused(two, "lvchange -ay vg/x")
    assert vg.works(two, MAPS) == ""
    vg.works(one, "vgchange -qan vg")
    vg.wait_free()
    vg.works(two, "lvchange -ay vg/x")


@pytest.mark.parametrize("kind", LAYERED)
def test_a_volume_of_several_layers(vg, one, two, kind):
    vg.works(one, f"{LAYERED[kind]} && lvchange -ay vg/x")
    takes_over(vg, one, two, "node-1")


def test_a_thin_pool_needs_no_repair_although_lvm_says_so(vg, cluster, one, two):
    vg.works(one, "modprobe dm_thin_pool; lvcreate -qy -n x -V 8M -L 16M -T vg/pool")
    vg.works(two, "modprobe dm_thin_pool")
    said = "Manual repair required"
    assert f"| `{said}` |" in (CHECKOUT / "docs/volumes.md").read_text()
    assert vg.refused(two, "lvchange -ay vg/x > /run/said 2>&1").startswith("vg/pool is active on node-1")
    assert said in vg.works(two, "cat /run/said")
    assert re.search(r"REFUSE .* node-1 .* thin_check", vg.works(two, cluster.cli("audit")))
    takes_over(vg, one, two, "node-1")


def test_a_mirror_in_a_group_that_is_leased_whole_while_one_of_its_disks_is_free(vg, cluster, one, two):
    vg.works(one, f"lvcreate -qy -L 4M -n x --type raid1 -m1 --nosync vg && {MAKE} -L 4M -n plain vg $A")
    vg.works(one, "vgchange -qan vg")
    vg.wait_free()
    for node in cluster.nodes:
        cluster.stop_daemon(node)
        vg.works(node, """printf '\\n[lvm]\\nwhole_groups = ["vg"]\\n' >> /etc/enforcer/enforcer.toml""")
        cluster.ready(node, daemon=cluster.start(node))
    vg.works(one, "lvchange -ay vg/plain")
    takes_over(vg, one, two, "node-1")


def test_the_remedy_of_the_manual_removes_a_part_that_is_left(vg, one):
    vg.works(one, f"{LAYERED['cache volume']} && vgchange -qan vg && lvchange -y -ay vg/x_corig")
    page = (CHECKOUT / "docs/volumes.md").read_text()
    ((message, remedy),) = re.findall(r"^\| `(is prohibited while[^`]*)`[^`]*`([^`]+)`", page, re.MULTILINE)
    assert message in vg.run(one, "lvchange -ay vg/x 2>&1").out
    vg.works(one, f"{remedy} && lvchange -ay vg/x")
