# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk is not private if it is a half of a mirror whose other half is shared."""

import pytest
from lab_contents import SETTLE_S, attach
from lab_site import TTL_S, ask, away, check, end, hold, restart, works

from enforcer.daemon.claims import claimant
from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S
from tools.simulation.scheduler import sleep
from tools.simulation.site import Site
from tools.simulation.steps import Step
from tools.simulation.storage import Lun, TemplateLun


def add_member(node, lun, kind, uuid):
    disk = node.boot.kernel.block.add_disk(lun, node.name)
    node.boot.kernel.machine.write(f"run/udev/data/b{disk.dev}", f"E:ID_FS_TYPE={kind}\nE:ID_FS_UUID_ENC={uuid}\n")
    return disk


@pytest.fixture
def one_half_unseen(monkeypatch):
    """node-1 has never had the first LUN."""
    init = Site.__init__

    def without_it(site, *arguments):
        init(site, *arguments)
        block = site.nodes[1].boot.kernel.block
        block.remove(block.disks()[0])

    monkeypatch.setattr(Site, "__init__", without_it)


@pytest.mark.parametrize("restarts", [False, True])
def test_two_nodes_do_not_each_run_a_half_although_only_one_of_them_has_ever_seen_both(one_half_unseen, restarts):
    def story(site):
        block = site.nodes[0].boot.kernel.block
        sleep(READY_S)
        block.remove(block.disks()[1])
        if restarts:
            restart(site)
        sleep(2 * READY_S)
        first = hold(site, "mount")
        assert not works(site, "mount", 1)
        end(first)
        assert works(site, "mount", 1)

    check(story, stack="md", ruled=False)


@pytest.mark.parametrize(
    ("kind", "is_shared", "is_private"),
    [("btrfs", True, False), ("zfs_member", True, False), ("zfs_member", False, True), ("ext4", True, True)],
)
def test_a_disk_needs_the_store_only_if_it_forms_a_pool_with_a_shared_one(kind, is_shared, is_private):
    def story(site):
        (one, two), other = site.nodes, Lun(8)
        disk = add_member(one, Lun(7), kind, "1234")
        for node in (one, two) if is_shared else (one,):
            add_member(node, other, kind, "1234")
        sleep(4 * READY_S)
        assert Use(site, Step("open"), disk).worked()
        sleep(READY_S)
        with away(one):
            assert Use(site, Step("open"), disk).worked() is is_private

    check(story, ruled=False)


@pytest.mark.parametrize("has_pods", [False, True])
@pytest.mark.parametrize("is_retired", [False, True])
def test_a_half_is_private_again_once_the_node_of_the_other_half_is_retired(monkeypatch, has_pods, is_retired):
    init = claimant.DiskClaimer.__init__
    monkeypatch.setattr(claimant.DiskClaimer, "__init__", lambda *x, **rest: init(*x, **rest | {"has_pods": has_pods}))
    monkeypatch.setattr(claimant, "_MEMBERS_INTERVAL_NS", 0)

    def story(site):
        (one, two), other = site.nodes, Lun(8)
        disk = add_member(one, Lun(7), "btrfs", "1234")
        shared = [add_member(node, other, "btrfs", "1234") for node in site.nodes]
        sleep(4 * READY_S)
        one.boot.kernel.block.remove(shared[0])
        two.power_off()
        sleep(2 * TTL_S)
        if is_retired:
            ask(one, "node-retire", node=two.name)
        sleep(4 * READY_S)
        with away(one):
            assert Use(site, Step("open"), disk).worked() is is_retired

    check(story, ruled=False)


def add_nameless_member(node, lun, slot):
    disk = attach(node, lun, slot)
    node.boot.kernel.machine.write(f"run/udev/data/b{disk.dev}", "E:ID_FS_TYPE=btrfs\nE:ID_FS_UUID_ENC=1234\n")
    return disk


def needs_store(site, disk):
    assert Use(site, Step("open"), disk).worked()
    sleep(READY_S)
    with away(site.nodes[0]):
        worked = Use(site, Step("open"), disk).worked()
    sleep(2 * READY_S)
    return not worked


@pytest.mark.parametrize("other_half", ["private", "shared", "shared without an identity"])
def test_a_half_without_an_identity_is_leased_until_the_node_of_the_other_half_is_retired(other_half):
    def story(site):
        (one, two), other = site.nodes, TemplateLun(8, uuid=b"other")
        disk = add_nameless_member(one, TemplateLun(7, uuid=b"own"), 1)
        add, details = (add_nameless_member, [2]) if "identity" in other_half else (add_member, ["btrfs", "1234"])
        halves = [add(node, other, *details) for node in ((one,) if other_half == "private" else site.nodes)]
        sleep(2 * SETTLE_S)
        one.boot.kernel.block.remove(halves[0])
        restart(site)
        sleep(SETTLE_S)
        assert needs_store(site, disk) == (other_half != "private")
        two.power_off()
        sleep(2 * TTL_S)
        ask(one, "node-retire", node=two.name)
        sleep(2 * SETTLE_S)
        assert not needs_store(site, disk)

    check(story, ruled=False)
