# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk without an identity stays protected and moves: while it is unread, under the hold, and with Pacemaker."""

import asyncio

import pytest
from lab_site import ask, check, end, restart
from test_contents import SETTLE_S, Disk, attach, mount
from test_contents_at_boot import fence, visit

from enforcer.daemon.contents.own_disks import OwnDisks
from tools.rig import labels
from tools.rig.labels import Volume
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


class Pool(Disk):
    """The only disk of the group "vg", which has a thin pool."""

    def _content(self, change):
        parts = Volume("pool_tmeta"), Volume("pool_tdata")
        pool = Volume("pool", "thin-pool", ("pool_tmeta", "pool_tdata"))
        head = labels.group_head("vg", (*parts, pool, Volume("thin", "thin", ("pool",))), "pv")
        return {0: head, labels.FIRST * 512: labels.ext4_head(self.uuid, mounted_s=change)}


class Mirror(Disk):
    def _content(self, change):
        return {labels.MD_AT: labels.md_label(bytes(range(1, 17)))}


@pytest.mark.parametrize("lun", [Pool, Mirror, lambda: Disk(kind="lvm")], ids=["pool", "mirror", "plain volume"])
def test_a_fencing_frees_no_moved_disk_with_a_stack_that_the_next_boot_would_write_to(lun):
    def story(site):
        (one, two), disk = site.nodes, lun()
        visit(site, 1, disk)
        assert mount(site, 0, attach(one, disk)).began
        sleep(SETTLE_S)
        fence(one, two)
        there = attach(two, disk)
        assert mount(site, 1, there).began is (type(disk) is Disk)
        if type(disk) is not Disk:
            ask(two, "node-retire", node=one.name)
            assert mount(site, 1, there).began

    check(story)
