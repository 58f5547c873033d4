# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk without a rule needs a lease, or is refused, until its node has proven it private."""

import errno
import json
import os
import random
from types import SimpleNamespace

import pytest
from lab_claims import (
    LINE,
    RULE,
    attach,
    each_default,
    fence,
    forgive,
    last_refusal,
    mount,
    reboot,
    set_up,
)
from lab_site import ask, away, check, end, leases, restart

from enforcer.daemon.claims import claim_file, claimant, mobility
from tools.simulation.play import READY_S
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.storage import Lun


@each_default
def test_a_new_disk_of_one_node_mounts_at_once_without_a_lease_and_then_needs_no_store(default):
    def story(site):
        set_up(site, default)
        disk, began = attach(site.nodes[0], Lun(7)), world.now
        first = mount(site, 0, disk)
        assert first.began and world.now < began + 1 and leases(site.nodes[0]) == []
        end(first)
        with away(site.nodes[0]):
            sleep(4 * READY_S)
            assert mount(site, 0, disk).began

    check(story)


@each_default
def test_a_disk_that_comes_while_the_store_is_away_is_refused_with_a_remedy_until_it_is_back(default):
    def story(site):
        set_up(site, default)
        with away(site.nodes[0]):
            sleep(2 * READY_S)
            disk = attach(site.nodes[0], Lun(7))
            assert mount(site, 0, disk).error == errno.EAGAIN
            refusal = last_refusal(site.nodes[0])
            assert "only the lease store can tell" in refusal["reason"] and 'mode = "off"' in refusal["remedy"]
        sleep(2 * READY_S)
        assert mount(site, 0, disk).began

    check(story)


@pytest.mark.parametrize("seed", range(int(os.environ.get("CLAIM_SEEDS", 6))))
def test_of_two_nodes_that_get_a_lun_and_mount_it_exactly_one_does_and_then_it_moves(seed):
    def story(site):
        set_up(site, "lease")
        dice, lun, disks, uses = random.Random(seed), Lun(7), {}, {}

        def come(number):
            sleep(dice.choice([0, 0.01, 1, 4]) * dice.random())
            disks[number] = attach(site.nodes[number], lun, by_fc=seed % 3 == 0)
            sleep(dice.choice([0, 0.01, 1, 4]) * dice.random())
            uses[number] = mount(site, number, disks[number])

        for thread in [node.boot.users.spawn(lambda n=n: come(n)) for n, node in enumerate(site.nodes)]:
            thread.join()
        (winner,) = [number for number, use in uses.items() if use.began]
        sleep(2 * READY_S)
        end(uses[winner])
        assert mount(site, 1 - winner, disks[1 - winner]).began

    check(story)


@each_default
def test_a_node_that_misses_the_store_cannot_mount_a_new_lun_beside_its_holder(default):
    def story(site):
        set_up(site, default)
        lun = Lun(7)
        with away(site.nodes[1]):
            assert mount(site, 0, attach(site.nodes[0], lun)).began
            assert mount(site, 1, attach(site.nodes[1], lun)).error

    check(story)


def test_a_claim_outlasts_a_fencing_and_its_node_mounts_at_boot_without_the_store():
    def story(site):
        set_up(site, "lease")
        (one, two), lun = site.nodes, Lun(7)
        assert mount(site, 0, attach(one, lun)).began
        fence(site, one)
        there = attach(two, lun)
        assert mount(site, 1, there).error == errno.EBUSY
        refusal = last_refusal(two)
        assert "node-0 has claimed it" in refusal["reason"] and "enforcer node retire node-0" in refusal["remedy"]
        with away(one):
            again = mount(site, 0, reboot(one, lun))
            assert again.began and mount(site, 1, there).error
        sleep(4 * READY_S)
        assert mount(site, 1, there).error and len(leases(two)) == 1
        end(again)
        assert mount(site, 1, there).began

    check(story)


@pytest.mark.parametrize("way", ["retire", "rule", "detach"])
def test_the_claim_of_a_node_that_is_off_refuses_nothing_after(way):
    def story(site):
        set_up(site, "lease")
        (one, two), lun = site.nodes, Lun(7)
        end(mount(site, 0, disk := attach(one, lun)))
        if way == "detach":
            one.boot.kernel.block.remove(disk)
        sleep(3 * READY_S)
        if way == "rule":
            set_up(site, "lease", lun)
        fence(site, one)
        if way == "retire":
            ask(two, "node-retire", node=one.name)
        assert mount(site, 1, attach(two, lun)).began

    check(story)


@pytest.mark.parametrize("by_fc", [True, False], ids=["on-a-san", "listed-before"])
def test_a_disk_that_moves_is_never_claimed_so_a_fencing_frees_it(by_fc):
    def story(site):
        set_up(site, "lease")
        (one, two), lun = site.nodes, Lun(7)
        if not by_fc:
            there = attach(two, lun)
            sleep(2 * READY_S)
        here = attach(one, lun, by_fc=by_fc)
        if not by_fc:
            sleep(3 * READY_S)
            two.boot.kernel.block.remove(there)
            sleep(3 * READY_S)
            restart(site)
        assert mount(site, 0, here).began and len(leases(one)) == 1
        fence(site, one)
        assert mount(site, 1, attach(two, lun, by_fc=by_fc)).began
        with away(one):
            assert mount(site, 0, reboot(one, lun, by_fc=by_fc)).error

    check(story)


def test_the_san_lun_of_a_line_of_fstab_mounts_after_a_loss_of_power_while_the_store_is_away():
    def story(site):
        set_up(site, "lease")
        one, lun = site.nodes[0], Lun(7)
        one.boot.kernel.machine.write("etc/fstab", line := f"/dev/disk/by-id/{lun.name} /var/lib/etcd ext4 defaults\n")
        assert mount(site, 0, attach(one, lun, by_fc=True)).began and leases(one) == []
        sleep(READY_S)
        with away(one):
            assert mount(site, 0, reboot(one, lun, by_fc=True, files={"etc/fstab": line})).began

    check(story)


def test_a_disk_that_comes_from_another_node_is_never_claimed_so_a_fencing_releases_it():
    def story(site):
        set_up(site, "lease")
        (one, two), lun = site.nodes, Lun(7)
        there = attach(two, lun)
        sleep(2 * READY_S)
        two.boot.kernel.block.remove(there)
        sleep(3 * READY_S)
        assert mount(site, 0, attach(one, lun)).began and len(leases(one)) == 1
        fence(site, one)
        assert mount(site, 1, attach(two, lun)).began

    check(story)


def test_a_claim_that_a_fencing_ends_lasts_over_a_restart_and_not_over_a_boot():
    def story(site):
        one, lun = site.nodes[0], Lun(7)
        set_up(site, "refuse", lun)
        disk = attach(one, lun)
        sleep(2 * READY_S)
        with away(one):
            set_up(site, "refuse")
            restart(site)
            assert mount(site, 0, disk).began
            assert mount(site, 0, reboot(one, lun)).error == errno.EAGAIN

    check(story)


def test_a_claim_that_the_file_cannot_lose_stays_published(monkeypatch):
    def story(site):
        set_up(site, "lease")
        (one, two), lun = site.nodes, Lun(7)
        end(mount(site, 0, disk := attach(one, lun)))
        forgive("warning")
        with monkeypatch.context() as patch:
            patch.setattr(claim_file, "atomic_file", SimpleNamespace(write=fail))
            one.boot.kernel.block.remove(disk)
            sleep(3 * READY_S)
            assert mount(site, 1, there := attach(two, lun)).error == errno.EBUSY
        sleep(3 * READY_S)
        assert mount(site, 1, there).began

    def fail(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    check(story)


def test_a_node_that_never_had_a_claim_takes_no_new_disk_for_private_at_its_next_boot():
    def story(site):
        set_up(site, "refuse")
        lun = Lun(7)
        assert mount(site, 0, attach(site.nodes[0], lun)).began
        with away(site.nodes[1]):
            assert mount(site, 1, reboot(site.nodes[1], lun)).error

    check(story)


@pytest.mark.parametrize("shuts_down", [False, True])
def test_the_claim_on_a_lun_that_has_left_lasts_only_if_a_shutdown_has_logged_out_of_it(shuts_down):
    def story(site):
        set_up(site, "refuse")
        (one, two), lun = site.nodes, Lun(7)
        end(mount(site, 0, disk := attach(one, lun, by_fc=True)))
        if shuts_down:
            one.boot.kernel.machine.write("run/nologin", "")
        one.boot.kernel.block.remove(disk)
        sleep(3 * READY_S)
        one.power_off()
        assert mount(site, 1, attach(two, lun, by_fc=True)).began is not shuts_down

    check(story)


def test_a_fencing_ends_the_claim_of_a_node_that_enforces_on_the_disk():
    def story(site):
        (one, two), lun = site.nodes, Lun(7)
        set_up(site, "refuse")
        (one.place / "policy.d/60-new.toml").write_text(RULE.replace("san", "new").format(json.dumps(lun.name)))
        ask(one, "policy-reload")
        assert mount(site, 0, attach(one, lun)).began
        sleep(2 * READY_S)
        fence(site, one)
        there = attach(two, lun)
        sleep(2 * READY_S)
        assert mount(site, 1, there).began

    check(story)


@each_default
@pytest.mark.parametrize("returns", [True, False])
def test_the_disk_of_a_line_that_falls_off_its_bus_stays_claimed_until_another_node_has_it(default, returns):
    def story(site):
        set_up(site, default)
        (one, two), lun = site.nodes, Lun(7)
        one.boot.kernel.machine.write("etc/fstab", LINE)
        end(mount(site, 0, disk := attach(one, lun)))
        one.boot.kernel.block.remove(disk)
        sleep(3 * READY_S)
        if returns:
            with away(one):
                assert mount(site, 0, reboot(one, lun, files={"etc/fstab": LINE})).began
        else:
            assert mount(site, 1, attach(two, lun)).began

    check(story)


def test_beside_pods_a_claim_outlasts_the_boot_soon_after_its_disk_has_got_a_line(monkeypatch):
    init = claimant.DiskClaimer.__init__
    monkeypatch.setattr(claimant.DiskClaimer, "__init__", lambda *x, **rest: init(*x, **rest | {"has_pods": True}))

    def story(site):
        set_up(site, "refuse")
        one, lun = site.nodes[0], Lun(7)
        assert mount(site, 0, attach(one, lun)).began
        sleep(2 * READY_S)
        one.boot.kernel.machine.write("etc/fstab", LINE)
        sleep(READY_S)
        with away(one):
            assert mount(site, 0, reboot(one, lun, files={"etc/fstab": LINE})).began

    check(story)


@each_default
def test_a_fencing_frees_a_disk_that_pacemaker_moves(monkeypatch, default):
    init, lun = mobility.MobilityScanner.__init__, Lun(7)

    def with_resource(self, devices, disks, _, cib):
        async def managed():
            return devices.catalogue.on_lun(lun.name)

        init(self, devices, disks, managed, cib)

    monkeypatch.setattr(mobility.MobilityScanner, "__init__", with_resource)

    def story(site):
        set_up(site, default)
        one, two = site.nodes
        assert mount(site, 0, attach(one, lun)).began
        sleep(2 * READY_S)
        fence(site, one)
        there = attach(two, lun)
        sleep(2 * READY_S)
        assert mount(site, 1, there).began
        with away(one):
            assert mount(site, 0, reboot(one, lun)).error

    check(story)


def test_the_end_of_a_trial_ends_the_claim_on_a_lun_of_a_san():
    def story(site):
        set_up(site, "audit")
        (one, two), lun = site.nodes, Lun(7)
        disk = attach(one, lun, by_fc=True)
        sleep(2 * READY_S)
        set_up(site, "lease")
        sleep(3 * READY_S)
        assert mount(site, 0, disk).began
        fence(site, one)
        assert mount(site, 1, attach(two, lun, by_fc=True)).began

    check(story)


def test_a_new_disk_mounts_at_the_first_try_right_after_an_outage():
    def story(site):
        set_up(site, "lease")
        with away(site.nodes[0]):
            disk = attach(site.nodes[0], Lun(7))
            sleep(1.5 * READY_S)
        assert mount(site, 0, disk).began

    check(story)


@pytest.mark.parametrize("later_s", [0, 1, 2])
@pytest.mark.parametrize("kind", ["local", "of a line", "of a SAN"])
def test_the_stop_withdraws_the_claim_on_a_disk_that_has_just_left_unless_the_boot_may_need_it(kind, later_s):
    def story(site):
        set_up(site, "refuse")
        (one, two), lun = site.nodes, Lun(7)
        disk = attach(one, lun, by_fc=kind == "of a SAN")
        if kind == "of a line":
            one.boot.kernel.machine.write("etc/fstab", f"/dev/{disk.name} /srv ext4 defaults 0 0\n")
        end(mount(site, 0, disk))
        sleep(3 * READY_S + later_s)
        one.boot.kernel.machine.write("run/nologin", "")
        one.boot.kernel.block.remove(disk)
        sleep(0.1)
        one.boot.terminate()
        assert until(lambda: "daemon" not in one.boot.running, 5, every_s=0.01)
        one.power_off()
        assert mount(site, 1, attach(two, lun)).began is (kind == "local")

    check(story)
