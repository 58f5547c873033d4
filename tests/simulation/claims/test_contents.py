# SPDX-License-Identifier: GPL-2.0-or-later
"""Nodes find by its content that they share a disk, give it one name, and lease it. Copies stay private."""

import asyncio
import errno
import random
import struct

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
    shared,
    watch_reads,
)
from lab_site import TTL_S, ask, away, check, end, leases, restart

from enforcer.daemon.contents.own_disks import OwnDisks
from enforcer.kernel.abi import GuardState
from enforcer.storage.identity.all_devices import all_devices
from tools.rig import labels
from tools.simulation.conditions import Fault
from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S
from tools.simulation.scheduler import sleep, world
from tools.simulation.steps import Step
from tools.simulation.storage import TemplateLun


@pytest.mark.parametrize("kind", ["btrfs", "lvm"])
def test_two_nodes_with_one_nameless_disk_never_both_mount_it_and_it_moves(kind):
    def story(site):
        here, there = shared(site, TemplateLun(kind=kind))
        moves(site, here, there)
        assert [findings(node) for node in site.nodes] == [{}, {}]
        one = site.nodes[0]
        assert mount(site, 0, here).began
        found = []
        one.boot.users.spawn(lambda: found.extend(all_devices(one.boot.host.root, one.settings))).join()
        assert [str(x.resources[0]) for x in found if x.dev == here.dev] == [x["resource"] for x in leases(one)]

    check(story)


@pytest.mark.parametrize("seed", SEEDS)
def test_of_nodes_that_get_a_nameless_disk_and_mount_it_exactly_one_does(seed):
    def story(site):
        dice, lun, disks, uses = random.Random(seed), TemplateLun(), {}, {}

        def come(number):
            sleep(dice.choice([0, 0.01, 1, 4]) * dice.random())
            disks[number] = attach(site.nodes[number], lun)
            sleep(dice.choice([0, 0.01, 1, 4]) * dice.random())
            uses[number] = mount(site, number, disks[number])

        for thread in [node.boot.users.spawn(lambda n=n: come(n)) for n, node in enumerate(site.nodes)]:
            thread.join()
        (winner,) = [number for number, use in uses.items() if use.began]
        sleep(SETTLE_S)
        end(uses[winner])
        assert mount(site, winner - 1, disks[(winner - 1) % len(disks)]).began

    check(story, nodes=2 + seed % 2)


@pytest.mark.parametrize(("serial", "default"), [("", "refuse"), ("data", "lease")])
def test_one_disk_under_two_names_moves(serial, default):
    def story(site):
        only_defaults(site, default)
        lun = TemplateLun()
        here = attach_by_wwn(site.nodes[0], lun)
        first = mount(site, 0, here)
        there = attach(site.nodes[1], lun, serial=serial)
        assert first.began and mount(site, 1, there).error
        end(first)
        moves(site, here, there)

    check(story)


def test_a_guest_shares_a_disk_with_two_servers_that_know_its_wwn():
    def story(site):
        only_defaults(site, "lease")
        lun = TemplateLun()
        disks = [attach_by_wwn(node, lun) for node in site.nodes[:2]]
        use = mount(site, 0, disks[0])
        disks.append(attach(site.nodes[2], lun))
        for holder, following in ((0, 2), (2, 1), (1, 0)):
            assert use.began and all(mount(site, x, disks[x]).error for x in range(3) if x != holder)
            end(use)
            use = mount(site, following, disks[following])
        assert use.began

    check(story, nodes=3)


@pytest.mark.parametrize("attribute", ["ro", "removable"])
def test_a_read_only_or_removable_disk_is_open_without_the_store(attribute):
    def story(site):
        lun, block = TemplateLun(), site.nodes[0].boot.kernel.block
        with away(site.nodes[0]):
            sleep(2 * READY_S)
            disk = block.add_virtio(lun, "node-0", **{attribute: "1\n"})
            sleep(2 * READY_S)
            assert "disk-nameless" not in findings(site.nodes[0])
            guarded = {x["name"] for x in ask(site.nodes[0], "who")["devices"] if x["state"] != "unguarded"}
            assert guarded == {"sda", "sdb"}
            assert mount(site, 0, disk).began

    check(story)


@pytest.mark.parametrize("default", ["audit", "permit"])
def test_a_default_that_does_not_enforce_refuses_no_nameless_disk(default):
    def story(site):
        only_defaults(site, default)
        here, _ = shared(site, TemplateLun())
        with away(site.nodes[0]):
            sleep(2 * READY_S)
            new = attach(site.nodes[0], TemplateLun(8, uuid=b"new"), slot=2)
            assert mount(site, 0, here).began and mount(site, 0, new).began

    check(story)


def test_a_private_nameless_disk_mounts_at_once_without_a_lease_and_at_boot_without_the_store():
    def story(site):
        one, lun, began = site.nodes[0], TemplateLun(), world.now
        assert mount(site, 0, attach(one, lun)).began and world.now < began + 1 and leases(one) == []
        sleep(READY_S)
        with away(one):
            assert mount(site, 0, boot(one, lun, slot=2)).began

    check(story)


def test_a_nameless_disk_that_comes_while_the_store_is_away_is_refused_with_a_remedy():
    def story(site):
        one = site.nodes[0]
        with away(one):
            sleep(2 * READY_S)
            disk = attach(one, TemplateLun())
            assert "only the lease store can tell" in (refused := refusal(site, 0, disk))["reason"]
            assert 'mode = "off"' in refused["remedy"]
            set_policy(one, RULE)
            assert mount(site, 0, disk).began

    check(story)


def test_at_the_upgrade_a_nameless_disk_stays_open_without_the_store():
    def story(site):
        one = site.nodes[0]
        with away(one):
            disk = attach(one, TemplateLun())
            (one.place / "state/contents.json").unlink()
            restart(site)
            assert mount(site, 0, disk).began

    check(story)


@pytest.mark.parametrize("is_copy", [False, True])
def test_nothing_is_decided_while_the_holder_misses_the_store(is_copy):
    def story(site):
        (one, two), lun = site.nodes, TemplateLun()
        first = mount(site, 0, here := attach(one, lun))
        with away(one):
            lun.write()
            there = attach(two, TemplateLun(8) if is_copy else lun)
            assert mount(site, 1, there).error
            sleep(2 * TTL_S)
            refused = refusal(site, 1, there)
            assert "node-0 may use vdb too" in refused["reason"] and "node retire node-0" in refused["remedy"]
        sleep(2 * SETTLE_S)
        assert mount(site, 1, there).began is is_copy
        end(first)
        is_copy or moves(site, here, there)

    check(story)


def test_the_claim_of_a_node_that_is_off_outlasts_its_fencing_but_not_its_retirement():
    def story(site):
        (one, two), lun = site.nodes, TemplateLun()
        assert mount(site, 0, attach(one, lun)).began
        one.power_off()
        sleep(2 * TTL_S)
        ask(two, "fence-confirm", node=one.name, boot_id=one.boot.id)
        there = attach(two, lun)
        assert mount(site, 1, there).error
        ask(two, "node-retire", node=one.name)
        assert mount(site, 1, there).began

    check(story)


@pytest.mark.parametrize("uuid", [b"template", b"formatted anew"])
def test_the_standby_is_off_while_the_content_changes(uuid):
    def story(site):
        two, lun = site.nodes[1], TemplateLun()
        here, _ = shared(site, lun)
        two.power_off()
        sleep(2 * TTL_S)
        lun.format(uuid)
        end(mount(site, 0, here))
        first = mount(site, 0, here)
        with away(two):
            there = boot(two, lun)
            assert first.began and mount(site, 1, there).error
        sleep(SETTLE_S)
        assert mount(site, 1, there).error
        end(first)
        moves(site, here, there)

    check(story)


def test_the_name_outlasts_a_boot_so_the_standby_takes_over_from_a_fenced_holder():
    def story(site):
        (one, two), lun = site.nodes, TemplateLun()
        assert mount(site, 0, shared(site, lun)[0]).began
        (lease,) = leases(one)
        one.power_off()
        there = boot(two, lun, slot=2)
        sleep(2 * TTL_S)
        assert mount(site, 1, there).error
        ask(two, "fence-confirm", node=one.name, boot_id=one.boot.id)
        assert mount(site, 1, there).began
        assert [each["resource"] for each in leases(two)] == [lease["resource"]]
        with away(one):
            assert mount(site, 0, boot(one, lun)).error

    check(story)


def test_a_disk_is_private_again_when_the_other_node_is_retired():
    def story(site):
        one, two = site.nodes
        here, _ = shared(site, TemplateLun())
        two.power_off()
        sleep(2 * TTL_S)
        ask(one, "node-retire", node=two.name)
        sleep(SETTLE_S)
        assert mount(site, 0, here).began and leases(one) == []

    check(story)


def test_a_disk_with_neither_identity_nor_uuid_stays_open_and_is_named_until_a_node_formats_it():
    def story(site):
        lun = TemplateLun(uuid=b"")
        with away(site.nodes[0]):
            sleep(2 * READY_S)
            here = attach(site.nodes[0], lun)
            assert Use(site, Step("open", 0), here).worked()
        there = attach(site.nodes[1], lun)
        sleep(SETTLE_S)
        assert "vdb has neither an identity nor a UUID" in findings(site.nodes[1])["disk-nameless"]["message"]
        mkfs = Use(site, Step("open", 0, for_s=1), here)
        lun.format(b"new")
        assert mkfs.worked()
        sleep(4)
        moves(site, here, there)
        assert findings(site.nodes[1]) == {}

    check(story)


def test_a_new_disk_that_hangs_stays_closed():
    def story(site):
        lun = TemplateLun()
        assert mount(site, 0, attach(site.nodes[0], lun)).began
        with site.nodes[1].conditions.under(Fault("hung-disks")):
            there = attach(site.nodes[1], lun)
            sleep(60)
            assert not Use(site, Step("open", 1), there).worked()

    check(story)


@pytest.mark.parametrize(
    "header", [{labels.FIRST * 512: b"SBD_SBD_"}, {(16 << 20) - 4096 + 60: struct.pack(">I", 0x8374026B)}]
)
def test_a_disk_of_sbd_or_below_drbd_is_left_out(header):
    def story(site):
        lun = TemplateLun(kind="lvm")
        lun.labels |= header
        assert mount(site, 0, shared(site, lun)[0]).began and leases(site.nodes[0]) == []

    check(story)


@pytest.mark.parametrize("is_copy", [False, True])
def test_idle_rounds_neither_write_to_the_store_nor_read_the_disks(is_copy):
    def story(site):
        luns = [TemplateLun(), TemplateLun(8)] if is_copy else [TemplateLun()] * 2
        disks = [attach(node, lun) for node, lun in zip(site.nodes, luns, strict=True)]
        sleep(SETTLE_S)
        assert mount(site, 0, disks[0]).began
        sleep(2 * SETTLE_S)
        reads, seen = watch_reads(*luns), site.etcd.records("seen/")
        luns[0].write()
        sleep(40)
        assert (reads, site.etcd.records("seen/")) == ([], seen)

    check(story)


def test_a_third_node_is_refused_a_leased_disk_that_its_holder_has_not_read_since_a_restart(monkeypatch):
    read = OwnDisks.read

    async def slowly(self, disk):
        await asyncio.sleep(100 * ("node-0" in disk.lun))
        return await read(self, disk)

    def story(site):
        (one, two, third), lun = site.nodes, TemplateLun()
        here, _ = attach(one, lun), attach(two, lun)
        sleep(SETTLE_S)
        assert mount(site, 0, here).began
        two.power_off()
        monkeypatch.setattr(OwnDisks, "read", slowly)
        restart(site)
        sleep(2 * TTL_S)
        assert mount(site, 2, attach(third, lun)).error

    check(story, nodes=3)


def test_a_third_node_is_refused_the_disk_of_a_silent_holder():
    def story(site):
        (one, two, third), lun = site.nodes, TemplateLun()
        here, _ = attach(one, lun), attach(two, lun)
        sleep(SETTLE_S)
        assert mount(site, 0, here).began
        two.power_off()
        with away(one):
            sleep(2 * TTL_S)
            assert "node-0 may use vdb too" in refusal(site, 2, attach(third, lun))["reason"]

    check(story, nodes=3)


@pytest.mark.parametrize("later_s", [0, 1, 2])
def test_a_disk_that_gets_the_kernel_name_of_a_private_one_is_not_open_before_it_is_compared(later_s):
    def story(site):
        (one, two), lun = site.nodes, TemplateLun()
        here, private = attach(one, lun), attach(two, TemplateLun(8, uuid=b"other"))
        sleep(SETTLE_S + later_s)
        assert mount(site, 0, here).began
        two.boot.kernel.block.remove(private)
        sleep(0.3)
        there = attach(two, lun)
        sleep(0.3)
        assert mount(site, 1, there).error == errno.EBUSY

    check(story)


def test_a_reload_that_removes_the_rule_of_a_nameless_disk_does_not_open_it_before_it_is_compared():
    def story(site):
        set_policy(site.nodes[1], RULE.replace('"off"', '"enforce"'))
        here, there = shared(site, TemplateLun())
        first = mount(site, 0, here)
        assert first.began and mount(site, 1, there).error
        set_policy(site.nodes[1], "")
        assert mount(site, 1, there).error == errno.EBUSY
        end(first)
        assert mount(site, 1, there).began

    check(story)


def test_a_reload_that_turns_the_rule_of_a_nameless_disk_off_opens_it_at_once_without_the_store():
    def story(site):
        one = site.nodes[0]
        set_policy(one, RULE.replace('"off"', '"enforce"'))
        disk = attach(one, TemplateLun())
        sleep(SETTLE_S)
        with away(one):
            set_policy(one, RULE)
            assert one.boot.kernel.gate.entry(disk).state == GuardState.UNGUARDED

    check(story)
