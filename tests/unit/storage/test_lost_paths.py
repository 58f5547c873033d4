# SPDX-License-Identifier: GPL-2.0-or-later
"""Devices whose paths have gone: which LUN they lie on, and whether a read may begin."""

from __future__ import annotations

import shutil

import pytest
from hypothesis import given
from hypothesis import strategies as st
from lab_machine import A, C, three_luns

from enforcer.model.disks.resource import DevNum
from enforcer.storage import paths
from enforcer.storage.commands import inquiry
from enforcer.storage.identity.map_memory import MapMemory
from enforcer.storage.identity.resolve import Identities
from tools.rig.disks import LabDisks
from tools.rig.machine import Machine, lv_uuid, naa, page83


@pytest.fixture
def machine(tmp_path):
    return three_luns(Machine(tmp_path / "root"))


def stacked(machine):
    """A map, a partition on it, a volume on that, and LUKS on top."""
    return (
        machine.dm(0, "mpatha", "mpath-36a", "sda", "sdb"),
        machine.dm(1, "mpatha1", "part1-mpath-36a", "dm-0"),
        machine.dm(2, "vg-lv", lv_uuid("l"), "dm-1"),
        machine.dm(3, "secret", "CRYPT-LUKS2-x", "dm-2"),
    )


def daemon(machine):
    return Identities(machine.root, memory=MapMemory(machine.root / "maps"), given=None, volumes=None)


def lose(machine, *disks):
    for name in disks:
        shutil.rmtree(machine.dirs[name])


@pytest.mark.parametrize("links_stay", [True, False])
def test_the_next_daemon_knows_the_lun_of_all_that_stands_on_a_map_without_a_path(machine, links_stay):
    stack = stacked(machine)
    before = [daemon(machine).resolve(dev).resources for dev in stack]
    lose(machine, "sda", "sdb")
    for name in () if links_stay else ("sda", "sdb"):
        (machine.dirs["dm-0"] / "slaves" / name).unlink()
    after = [daemon(machine).resolve(dev) for dev in stack]
    assert [device.resources for device in after] == before and {r.lun for each in before for r in each} == {A}
    assert not any(device.lun_unknown or device.problem for device in after)


@pytest.mark.parametrize("how", ["no file", "damaged file", "another map of that number"])
def test_without_memory_the_lun_is_unknown_at_any_depth(machine, how):
    stack = stacked(machine)
    daemon(machine).resolve(stack[0])
    file = machine.root / "maps" / str(stack[0])
    if how == "no file":
        file.unlink()
    elif how == "damaged file":
        file.write_bytes(file.read_bytes()[:-9])
    else:
        machine.write(machine.dirs["dm-0"] / "diskseq", "99\n")
    lose(machine, "sda", "sdb")
    assert all(daemon(machine).resolve(dev).lun_unknown for dev in stack)


def test_the_memory_follows_a_rescan(machine):
    whole, identities = stacked(machine)[0], daemon(machine)
    identities.resolve(whole)
    for name in ("sda", "sdb"):
        machine.write(machine.dirs[name] / "device/vpd_pg83", page83(naa(C.removeprefix("wwn-0x"))))
    identities.resolve(whole)
    lose(machine, "sda", "sdb")
    assert [r.lun for r in daemon(machine).resolve(whole).resources] == [C]


def test_a_volume_of_which_one_disk_is_gone_may_lie_on_any_lun(machine):
    volume = machine.dm(0, "vg-lv", lv_uuid("l"), "sdc", "sdd")
    assert not daemon(machine).resolve(volume).lun_unknown
    lose(machine, "sdd")
    assert daemon(machine).resolve(volume).lun_unknown


@pytest.mark.parametrize(("state", "begins"), [("running", True), ("blocked", False), ("created-blocked", False)])
def test_no_read_starts_where_the_disk_holds_its_commands(machine, state, begins):
    machine.write(machine.dirs["sdc"] / "device/state", f"{state}\n")
    above = machine.dm(0, "secret", "CRYPT-LUKS2-x", "sdc1")
    for dev in (DevNum(8, 32), DevNum(8, 33), above):
        assert (paths.find_no_path(LabDisks(machine.root), dev) is None) is begins


IDS = st.fixed_dictionaries(
    {}, optional={kind: st.binary(min_size=size, max_size=size) for kind, size in ((1, 8), (2, 16), (3, 16))}
)


@given(IDS, st.booleans())
def test_the_identifiers_of_a_namespace_are_read_as_they_were_written(ids, command_set_first):
    listed = [(4, b"\0")] * command_set_first + list(ids.items())
    data = b"".join(bytes([kind, len(value), 0, 0]) + value for kind, value in listed)
    assert inquiry.parse_descriptors(data.ljust(4096, b"\0")) == ids


@given(st.binary(max_size=300))
def test_any_bytes_give_only_whole_identifiers(data):
    assert all(len(value) == (8 if kind == 1 else 16) for kind, value in inquiry.parse_descriptors(data).items())
