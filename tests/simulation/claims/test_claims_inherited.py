# SPDX-License-Identifier: GPL-2.0-or-later
"""A node takes claims over without the store: at an upgrade, for a replaced disk, and in a clone."""

import pytest
from lab_claims import attach, each_default, forgive, forgive_unpublished_claims, mount, reboot, set_up
from lab_site import TTL_S, away, check, end, leases, restart

from enforcer.daemon.claims import claimant
from enforcer.model.disks.resource import DevNum
from enforcer.storage.identity import system
from tools.simulation.play import READY_S
from tools.simulation.scheduler import sleep
from tools.simulation.storage import Lun


@each_default
def test_at_the_upgrade_each_unguarded_disk_counts_as_claimed_without_the_store(default):
    def story(site):
        set_up(site, "refuse")
        one, own, shared = site.nodes[0], Lun(7), Lun(8)
        disks = [attach(one, own, by_fc=True), attach(one, shared), attach(site.nodes[1], shared)]
        sleep(3 * READY_S)
        set_up(site, default)
        with away(one):
            (one.place / "state/claims.json").unlink()
            restart(site)
            assert mount(site, 0, disks[0]).began and mount(site, 0, disks[1]).error

    check(story)


REPLACED = {  # the new disk's UUID, whether it is on a SAN, whether the old one had left before, and whether it mounts
    "by a copy": ("old", False, False, True),
    "by a blank disk": ("", False, False, True),
    "by other data": ("other", False, False, False),
    "by a copy on a SAN": ("old", True, False, False),
    "after its claim has ended": ("old", False, True, False),
}


@pytest.mark.parametrize("how", REPLACED)
def test_a_private_disk_that_was_replaced_mounts_at_boot_without_the_store_only_if_nobody_else_can_have_it(how):
    uuid, by_fc, had_left, mounts = REPLACED[how]

    def story(site):
        set_up(site, "refuse")
        one, line = site.nodes[0], "/dev/sdc /srv ext4 x-enforcer\n"
        one.boot.kernel.machine.write("etc/fstab", line)
        old = attach(one, Lun(7))
        one.boot.kernel.machine.write(record := f"run/udev/data/b{old.dev}", "E:ID_FS_UUID_ENC=old\n")
        end(mount(site, 0, old))
        if had_left:
            one.boot.kernel.machine.write("etc/fstab", "")
            one.boot.kernel.block.remove(old)
        sleep(2 * READY_S)
        forgive_unpublished_claims()
        with away(one):
            disk = reboot(one, Lun(8), by_fc=by_fc, files={"etc/fstab": line, record: f"E:ID_FS_UUID_ENC={uuid}\n"})
            assert mount(site, 0, disk).began is mounts

    check(story)


@pytest.mark.parametrize("is_booting", [True, False])
def test_a_node_that_was_upgraded_while_it_was_off_also_keeps_the_disks_that_its_boot_brings_late(is_booting):
    def story(site):
        set_up(site, "refuse")
        one = site.nodes[0]
        forgive_unpublished_claims()
        with away(one):
            (one.place / "state/claims.json").unlink()
            one.boot.host.booted_s -= 0 if is_booting else 600
            restart(site)
            assert mount(site, 0, attach(one, Lun(7), by_fc=True)).began is is_booting

    check(story)


def clone(original, node):
    node.power_off()
    sleep(2 * TTL_S)
    for name in ("claims.json", "seen.json"):
        (node.place / "state" / name).write_text((original.place / "state" / name).read_text())


def test_a_clone_gets_its_copies_without_the_store_and_takes_no_claim_from_its_original():
    def story(site):
        set_up(site, "lease")
        (one, two), lun = site.nodes, Lun(7)
        disk = attach(one, lun)
        one.boot.kernel.machine.write(record := f"run/udev/data/b{disk.dev}", uuid := "E:ID_FS_UUID_ENC=old\n")
        end(mount(site, 0, disk))
        clone(one, two)
        forgive_unpublished_claims()
        with away(two):
            assert mount(site, 1, reboot(two, Lun(8), files={"run/nologin": "", record: uuid})).began
        sleep(8 * READY_S)
        with away(one):
            assert mount(site, 0, reboot(one, lun)).began

    check(story)


def test_a_clone_that_gets_the_very_disk_of_its_original_has_no_claim_on_it():
    def story(site):
        set_up(site, "lease")
        (one, two), lun = site.nodes, Lun(7)
        assert mount(site, 0, attach(one, lun)).began
        clone(one, two)
        with away(two):
            assert mount(site, 1, reboot(two, lun)).error

    check(story)


def test_a_lun_of_a_san_that_0_6_left_unguarded_stays_so():
    def story(site):
        set_up(site, "lease")
        disk = attach(one := site.nodes[0], Lun(7), by_fc=True)
        sleep(2 * READY_S)
        (one.place / "state/claims.json").unlink()
        for _ in range(2):
            restart(site)
            sleep(3 * READY_S)
        assert mount(site, 0, disk).began and leases(one) == []

    check(story)


def test_the_copy_of_a_disk_that_had_swap_mounts_at_boot_without_the_store(monkeypatch):
    find = system._SystemDeviceSearch._device_at  # the simulation has no block nodes
    monkeypatch.setattr(
        system._SystemDeviceSearch, "_device_at", lambda self, x: [DevNum(8, 32)] if x == b"/dev/sdc" else find(self, x)
    )

    def story(site):
        set_up(site, "refuse")
        forgive("warning")  # nor has it a root
        old = attach(one := site.nodes[0], Lun(7))
        one.boot.kernel.machine.write(record := f"run/udev/data/b{old.dev}", uuid := "E:ID_FS_UUID_ENC=old\n")
        sleep(2 * READY_S)
        one.boot.kernel.machine.write("proc/swaps", "Filename Type Size Used Priority\n/dev/sdc partition 1 0 -2\n")
        sleep(3 * READY_S)
        forgive_unpublished_claims()
        with away(one):
            assert mount(site, 0, reboot(one, Lun(8), files={record: uuid})).began

    check(story)


def test_a_restart_opens_no_disk_that_has_come_since_an_upgrade_without_the_store(monkeypatch):
    monkeypatch.setattr(claimant, "_BOOT_NS", 0)

    def story(site):
        set_up(site, "refuse")
        (one, two), lun = site.nodes, Lun(7)
        own = attach(two, Lun(8))
        sleep(3 * READY_S)
        with away(two):
            (two.place / "state/claims.json").unlink()
            restart(site, 1)
            assert mount(site, 0, attach(one, lun)).began and mount(site, 1, there := attach(two, lun)).error
            restart(site, 1)
            assert mount(site, 1, there).error and mount(site, 1, own).began

    check(story)
