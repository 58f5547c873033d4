# SPDX-License-Identifier: GPL-2.0-or-later
"""A mirror on maps lies on the LUNs that are left, and the map of its lost leg stays unresolved."""

from __future__ import annotations

import shutil

import pytest
from lab_machine import A, C

from enforcer.model.disks.resource import DevNum
from tools.rig.machine import lv_uuid


def md(machine, *members, minor=0):
    machine.virtual(f"md{minor}", f"9:{minor}", md__level="raid1\n")
    machine.stack(f"md{minor}", *members)
    return DevNum(9, minor)


def lose(machine, *disks):
    for name in disks:
        shutil.rmtree(machine.dirs[name])


def seen(machine, dev):
    device = machine.ids().resolve(dev)
    return {r.lun for r in device.resources}, device.problem, device.lun_unknown, device.transports


def resolved_to(*luns):
    return set(luns), "", False, {"fc"}


@pytest.mark.parametrize("uuid", ["", "CRYPT-LUKS2-x", lv_uuid("l"), "mpath-36d"])
def test_an_array_and_all_above_it_go_on_without_a_leg(san, uuid):
    leg = san.dm(0, "far", uuid, "sdd")
    array = md(san, "sdc", "dm-0")
    above = san.dm(1, "secret", "CRYPT-LUKS2-y", "md0")
    lose(san, "sdd")
    assert seen(san, array) == seen(san, above) == resolved_to(C)
    assert leg in san.ids().resolve(array).below
    lost = san.ids().resolve(leg)
    assert lost.problem and lost.lun_unknown


def test_a_raid_volume_goes_on_until_it_has_lost_every_leg(san):
    for number, part in enumerate(("rmeta_0", "rimage_0", "rmeta_1", "rimage_1")):
        san.dm(number, f"vg-books_{part}", lv_uuid(str(number)), "sdc1" if part.endswith("0") else "sdd1")
    volume = san.dm(4, "vg-books", lv_uuid("b"), "dm-0", "dm-1", "dm-2", "dm-3")
    lose(san, "sdd")
    assert seen(san, volume) == resolved_to(C)
    lose(san, "sdc")
    assert "went away" in san.ids().resolve(volume).problem


@pytest.mark.parametrize(("name", "goes_on"), [("books", True), ("pvmove0", False)])
def test_a_volume_of_the_old_type_mirror_goes_on_too_but_not_that_of_pvmove(san, name, goes_on):
    for number, disk in enumerate(("sdc1", "sdd1")):
        san.dm(number, f"vg-{name}_mimage_{number}", lv_uuid(str(number)), disk)
    volume = san.dm(2, f"vg-{name}", lv_uuid("b"), "dm-0", "dm-1")
    lose(san, "sdd")
    assert (seen(san, volume) == resolved_to(C)) == goes_on


def test_an_array_goes_on_without_a_lower_array_that_has_lost_all_disks(san):
    md(san, "sda", "sdd", minor=1)
    array = md(san, "sdc", "md1")
    lose(san, "sda", "sdd")
    assert seen(san, array) == resolved_to(C)


def test_a_mirror_needs_the_lease_of_each_disk_that_a_lost_leg_still_has(san):
    san.dm(0, "far", "", "sda", "sdd")
    array = md(san, "sdc", "dm-0")
    lose(san, "sdd")
    assert seen(san, array) == resolved_to(A, C)


def test_a_vanished_disk_does_not_excuse_an_unknown_one_in_the_same_leg(san):
    san.virtual("rnbd0", "251:0")
    san.dm(0, "far", "", "rnbd0", "sdd")
    array = md(san, "sdc", "dm-0")
    lose(san, "sdd")
    assert "rnbd0" in san.ids().resolve(array).problem


def test_a_volume_that_is_no_mirror_needs_all_its_disks(san):
    san.dm(0, "far", "CRYPT-LUKS2-x", "sdd")
    volume = san.dm(1, "vg-books", lv_uuid("b"), "sdc", "dm-0")
    lose(san, "sdd")
    assert "went away" in san.ids().resolve(volume).problem
