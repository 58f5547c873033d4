# SPDX-License-Identifier: GPL-2.0-or-later
"""The release of a lease asks the kernel about LVM's internal maps, and does not open them."""

from dataclasses import replace

import pytest
from lab_node import MAP, B, disk, run

from enforcer.kernel.tables import EmptyValue
from enforcer.model.disks.resource import ResourceId
from enforcer.storage.identity import names

LVM = "LVM-" + "a" * 64


def release(node, name, uuid=LVM, *, openers=0, dirty=False):
    """Lease a map, and try to give it back. Returns whether the release has claimed it, and has written it back."""

    async def scenario():
        device = disk(MAP, "dm-9", ResourceId(B.lun, ("lv-a",)), size_bytes=1 << 20)
        node.add(replace(device, aliases=(*device.aliases, *names.map_aliases(name, uuid))))
        await node.hold(node.there[MAP])
        node.openers[MAP] = openers
        if dirty:
            node.tables.unwritten.put(MAP.to_kernel(), EmptyValue())
        node.dropped.clear()
        await node.leases.releaser.release_unused()

    run(scenario())
    return MAP in dict(node.probed), MAP in dict(node.dropped)


@pytest.mark.parametrize("name", ["vg-p-tpool", "vg-p_tmeta", "vg-x-real", "vg-x_rimage_1", "vg-x_corig", "vg-pvmove0"])
def test_a_closed_internal_map_is_released_unopened(node, name):
    assert release(node, name) == (False, False) and not node.store.ours()


@pytest.mark.parametrize(("name", "uuid"), [("vg-x--real", LVM), ("vg_tmeta-x", LVM), ("vg-x-real", "CRYPT-LUKS2-x")])
def test_any_other_map_is_claimed_and_written_back(node, name, uuid):
    assert release(node, name, uuid) == (True, True) and not node.store.ours()


def test_an_open_internal_map_keeps_its_lease(node):
    assert release(node, "vg-p_tmeta", openers=1) == (False, False) and node.store.ours()


def test_the_dirty_pages_of_an_internal_map_are_written_back(node):
    assert release(node, "vg-p_tmeta", dirty=True) == (False, True) and not node.store.ours()


def test_an_internal_map_is_opened_if_the_kernel_does_not_answer(node):
    node.disks.is_open = lambda _: None
    assert release(node, "vg-p_tmeta") == (True, True)
