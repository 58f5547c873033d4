# SPDX-License-Identifier: GPL-2.0-or-later
"""Copies and snapshots have the same UUIDs as their original, and each stays private."""

import random

import pytest
from lab_contents import (
    RULE,
    SEEDS,
    SETTLE_S,
    attach,
    attach_by_wwn,
    boot,
    findings,
    mount,
    moves,
    only_defaults,
    refusal,
    set_policy,
)
from lab_site import TTL_S, ask, away, check, end, leases

from tools.simulation.scheduler import sleep
from tools.simulation.storage import TemplateLun

KINDS = ("ext4", "xfs", "btrfs", "lvm")


@pytest.mark.parametrize("seed", SEEDS)
def test_nodes_that_get_copies_and_mount_them_all_do(seed):
    def story(site):
        dice, uses = random.Random(seed), []

        def come(number):
            sleep(dice.choice([0, 0.01, 1, 4]) * dice.random())
            disk = attach(site.nodes[number], TemplateLun(7 + number))
            sleep(dice.choice([0, 0.01, 1, 4]) * dice.random())
            uses.append(mount(site, number, disk))

        for thread in [node.boot.users.spawn(lambda n=n: come(n)) for n, node in enumerate(site.nodes)]:
            thread.join()
        assert all(use.began for use in uses)

    check(story, nodes=2 + seed % 2)


def test_a_backup_host_mounts_an_untouched_snapshot_with_its_own_wwn_beside_production():
    def story(site):
        only_defaults(site)
        disks = [attach_by_wwn(node, TemplateLun(7 + number, "btrfs")) for number, node in enumerate(site.nodes)]
        sleep(SETTLE_S)
        assert all(mount(site, number, disks[number]).began for number in (1, 0)) and leases(site.nodes[0]) == []

    check(story)


def test_a_snapshot_with_its_own_wwn_does_not_join_a_disk_that_has_two_names():
    def story(site):
        only_defaults(site)
        lun = TemplateLun(kind="btrfs")
        here, there = attach_by_wwn(site.nodes[0], lun), attach(site.nodes[1], lun)
        sleep(SETTLE_S)
        snapshot = attach_by_wwn(site.nodes[2], TemplateLun(8, "btrfs"))
        sleep(SETTLE_S)
        assert mount(site, 2, snapshot).began
        moves(site, here, there)

    check(story, nodes=3)


@pytest.mark.parametrize("backup_first", [False, True])
def test_a_backup_host_mounts_a_nameless_snapshot_and_production_stays_protected(backup_first):
    def story(site):
        lun = TemplateLun()
        here, there, snapshot = (
            attach(node, x) for node, x in zip(site.nodes, (lun, lun, TemplateLun(8)), strict=True)
        )
        sleep(SETTLE_S)
        first = None if backup_first else mount(site, 0, here)
        assert mount(site, 2, snapshot).began
        first and end(first)
        moves(site, here, there)

    check(story, nodes=3)


@pytest.mark.parametrize("kind", KINDS)
def test_template_copies_mount_side_by_side_once_they_differ_and_then_need_no_store(kind):
    def story(site):
        luns = [TemplateLun(7, kind), TemplateLun(8, kind)]
        disks = [attach(node, lun) for node, lun in zip(site.nodes, luns, strict=True)]
        sleep(SETTLE_S)
        first = mount(site, 0, disks[0])
        if kind == "btrfs":
            assert 'a rule with mode = "off" opens it' in refusal(site, 1, disks[1])["remedy"]
            luns[0].write()
            sleep(SETTLE_S)
        second = mount(site, 1, disks[1])
        assert first.began and second.began
        sleep(SETTLE_S)
        end(first)
        sleep(SETTLE_S)
        assert leases(site.nodes[0]) == []
        with away(site.nodes[0]):
            assert mount(site, 0, disks[0]).began and mount(site, 0, boot(site.nodes[0], luns[0])).began

    check(story)


def test_the_rule_for_a_private_disk_opens_an_untouched_copy():
    def story(site):
        disks = [attach(node, TemplateLun(7 + number, "btrfs")) for number, node in enumerate(site.nodes)]
        sleep(SETTLE_S)
        assert mount(site, 0, disks[0]).began and mount(site, 1, disks[1]).error
        set_policy(site.nodes[1], RULE)
        assert mount(site, 1, disks[1]).began

    check(story)


@pytest.mark.parametrize("is_copy", [False, True])
def test_a_disk_that_changes_between_any_two_readings_is_distinguished_from_a_copy(is_copy):
    def story(site):
        lun = TemplateLun(kind="xfs")
        first = mount(site, 0, attach(site.nodes[0], lun))

        def write():
            while not first.thread.ended:
                lun.write()
                sleep(0.02)

        site.nodes[0].boot.users.spawn(write)
        there = attach(site.nodes[1], TemplateLun(8, "xfs") if is_copy else lun)
        assert mount(site, 1, there).began is is_copy
        assert bool(leases(site.nodes[0])) is not is_copy

    check(story)


def test_two_uses_of_disks_that_look_alike_go_on_and_are_a_finding_until_they_differ():
    def story(site):
        luns = [TemplateLun(7, "btrfs"), TemplateLun(8, "btrfs")]
        for number, node in enumerate(site.nodes):
            set_policy(node, RULE)
            assert mount(site, number, attach(node, luns[number])).began
        for node in site.nodes:
            set_policy(node, "")
        sleep(SETTLE_S)
        assert "disks-alike" in findings(site.nodes[0]) and leases(site.nodes[0]) == []
        luns[0].write()
        sleep(SETTLE_S)
        assert [findings(node) for node in site.nodes] == [{}, {}]

    check(story)


def test_a_standby_that_gets_its_disk_again_takes_over_although_the_node_of_a_proven_copy_is_off():
    def story(site):
        (one, two, backup), lun = site.nodes, TemplateLun()
        here, there = attach(one, lun), attach(two, lun)
        sleep(SETTLE_S)
        assert mount(site, 0, here).began and mount(site, 2, attach(backup, TemplateLun(8))).began
        sleep(SETTLE_S)
        backup.power_off()
        two.boot.kernel.block.remove(there)
        sleep(SETTLE_S)
        there = attach(two, lun)
        sleep(2 * SETTLE_S)
        one.power_off()
        sleep(2 * TTL_S)
        ask(two, "fence-confirm", node=one.name, boot_id=one.boot.id)
        assert mount(site, 1, there).began, refusal(site, 1, there)["reason"]

    check(story, nodes=3)


def test_a_standby_that_gets_the_copy_of_a_silent_node_in_place_of_its_disk_is_refused():
    def story(site):
        (one, two, backup), lun, snapshot = site.nodes, TemplateLun(), TemplateLun(8)
        here, there = attach(one, lun), attach(two, lun)
        sleep(SETTLE_S)
        assert mount(site, 0, here).began and mount(site, 2, attach(backup, snapshot)).began
        sleep(SETTLE_S)
        with away(backup):
            two.boot.kernel.block.remove(there)
            sleep(2 * TTL_S)
            there = attach(two, snapshot)
            sleep(2 * SETTLE_S)
            assert mount(site, 1, there).error

    check(story, nodes=3)


def test_a_backup_host_mounts_a_snapshot_while_the_standby_is_off():
    def story(site):
        (one, two, backup), lun = site.nodes, TemplateLun()
        here, _ = attach(one, lun), attach(two, lun)
        sleep(SETTLE_S)
        assert mount(site, 0, here).began
        two.power_off()
        sleep(2 * TTL_S)
        snapshot = attach(backup, TemplateLun(8))
        sleep(4 * SETTLE_S)
        assert mount(site, 2, snapshot).began, refusal(site, 2, snapshot)["reason"]

    check(story, nodes=3)
