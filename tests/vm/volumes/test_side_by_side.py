# SPDX-License-Identifier: GPL-2.0-or-later
"""One volume group is active on both nodes, and each of its volumes is used by one of them."""

from __future__ import annotations

import pytest

from tools.lab.uses.volumes import touches

USE = "mount /dev/vg/{} /run/m && head -c 1M /dev/urandom > /run/m/f && sync"


@pytest.mark.ci
def test_volumes_of_one_group_are_used_side_by_side(vg, one, two):
    vg.make("x", "y")
    marks = vg.marks()
    for node, volume in ((one, "x"), (two, "y")):
        vg.works(node, USE.format(volume))
    assert "vg/x is in use on node-1 since" in vg.refused(two, "mount /dev/vg/x /mnt")
    assert "holds volumes in use on node-1; not written" in vg.refused(two, "dd if=/dev/zero of=$A count=1 seek=2050")
    for node, volume in ((one, "x"), (two, "y")):
        writes, own = vg.data_writes(node, marks), vg.places_of(node, volume)
        assert writes and all(touches(write, own) for write in writes)
    written = vg.works(one, "md5sum < /run/m/f; umount /run/m")
    vg.works(two, "umount /run/m")
    vg.wait_free()
    assert vg.works(two, "mount /dev/vg/x /run/m && md5sum < /run/m/f") == written
