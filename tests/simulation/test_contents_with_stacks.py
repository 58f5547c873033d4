# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk without an identity stays protected and moves: while it is unread, under the hold, and with Pacemaker."""

import asyncio

import pytest
from lab_site import check, end, restart
from test_contents import SETTLE_S, Disk, attach, mount
from test_contents_at_boot import visit

from enforcer.daemon.contents.own_disks import OwnDisks
from tools.simulation.scheduler import sleep


def read_slowly(monkeypatch, node):
    read = OwnDisks.read

    async def slowly(self, disk):
        await asyncio.sleep(15 * (node.name in disk.lun))
        return await read(self, disk)

    monkeypatch.setattr(OwnDisks, "read", slowly)


@pytest.mark.parametrize("has_name", [False, True])
def test_a_mounted_disk_is_refused_elsewhere_while_its_node_reads_it_slowly_after_a_restart(monkeypatch, has_name):
    def story(site):
        (one, _, third), lun = site.nodes, Disk()
        here = attach(one, lun)
        if has_name:
            visit(site, 1, lun)
        first = mount(site, 0, here)
        sleep(SETTLE_S)
        read_slowly(monkeypatch, one)
        restart(site)
        there = attach(third, lun)
        assert first.began and mount(site, 2, there).error
        sleep(8 * SETTLE_S)
        end(first)
        assert mount(site, 2, there).began

    check(story, nodes=3)
