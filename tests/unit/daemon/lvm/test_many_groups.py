# SPDX-License-Identifier: GPL-2.0-or-later
"""Each first use and each check of idle maps looks at one group. That look costs no more beside many other groups."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace

from enforcer.daemon.lvm.groups import GroupReader
from enforcer.model.disks.resource import Device, DevNum
from tools.rig import labels
from tools.rig.disks import Disks


def questions_for_one_look(root: Path, count: int) -> int:
    """Count how often a look at one of so many groups asks what lies on a disk."""
    disks, asked = Disks(root), []
    known = {}
    for number in range(count):
        dev = DevNum(240, number)
        known[dev] = SimpleNamespace(device=Device(dev, f"sd{number}", (), ()))
        disks.heads[dev] = labels.group_head(f"vg{number}", (labels.Volume("plain"),), f"sd{number}", "")
    groups = GroupReader(
        SimpleNamespace(known=known, above=lambda dev: asked.append(dev) or []), disks, are_copies=lambda _: False
    )

    async def look_at_each() -> None:
        for dev in known:
            asked.clear()
            assert (await groups.read_group([dev])).complete

    asyncio.run(look_at_each())
    return len(asked)


def test_a_scan_of_a_group_leaves_the_disks_of_the_others_alone(tmp_path: Path) -> None:
    assert questions_for_one_look(tmp_path, 20) == questions_for_one_look(tmp_path, 1)
