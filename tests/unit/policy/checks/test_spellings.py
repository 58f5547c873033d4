# SPDX-License-Identifier: GPL-2.0-or-later
"""Whatever a program prints for a device names that device in a rule, and no other."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st
from policy_samples import device, rule

from enforcer.model.disks.resource import Device, ResourceId
from enforcer.policy.checks.spellings import expand_masks, interpret_mask
from enforcer.policy.match import MatchResult, match_device
from enforcer.policy.parse import parse
from enforcer.policy.rules import Match, Policy

DISK = "5000c50015ea71ac"
LUN = "600140522d1d6a7a8d74f1cb9e2c3a4b"


def named(mask: str, found: Device) -> MatchResult:
    return match_device(rule(match=Match(device=(mask,))), found)


def disk(lun: str, *aliases: str, name: str = "sdb") -> Device:
    return device(ResourceId(lun), name=name, aliases=(f"/dev/{name}", *aliases))


@pytest.mark.parametrize(
    ("mask", "lun"),
    [
        ("0x5000c500*", f"wwn-0x{DISK}"),  # lsblk -o NAME,WWN
        ("wwn-0x5000C500*", f"wwn-0x{DISK}"),
        ("wwn-5000c500*", f"wwn-0x{DISK}"),
        ("naa.5000c500*", f"wwn-0x{DISK}"),  # ESXi, and device/wwid of the kernel
        ("50:00:c5:00:15:ea:71:ac", f"wwn-0x{DISK}"),  # storage arrays
        ("50:00:C5:00:*", f"wwn-0x{DISK}"),
        ("5000-C500-15EA-71AC", f"wwn-0x{DISK}"),
        ("35000c50015ea71ac", f"wwn-0x{DISK}"),  # multipath -ll, lsscsi -i
        (f"[0x{DISK}]", f"wwn-0x{DISK}"),  # sg_inq
        (f"/dev/disk/by-id/wwn-0x{DISK}", f"wwn-0x{DISK}"),
        (f"scsi-3{LUN}", f"wwn-0x{LUN}"),
        ("36001405*", f"wwn-0x{LUN}"),
        (f"dm-uuid-mpath-3{LUN}", f"wwn-0x{LUN}"),
        (LUN.upper(), f"wwn-0x{LUN}"),
        ("eui.0025385*", "eui-0025385b71b01234"),  # lsblk, of NVMe
        ("/dev/disk/by-id/nvme-eui.0025385b71b01234", "eui-0025385b71b01234"),
        ("0025385b71b01234", "eui-0025385b71b01234"),  # nvme id-ns
        ("uuid.5F0A*", "nvme-uuid.5f0a0000-0000-4000-8000-000000000001"),
        ("ata-ST4000_ZDH1", "scsi-ATA_ST4000_ZDH1"),
        ("scsi-SQEMU_QEMU_HARDDISK_a1", "scsi-QEMU_QEMU_HARDDISK_a1"),
        ("/dev/drbd/by-res/r0/1", "drbd-r0_1"),
        ("/dev/drbd/by-res/r0", "drbd-r0_0"),
    ],
)
def test_a_lun_is_named_as_other_programs_write_it(mask: str, lun: str) -> None:
    assert named(mask, disk(lun)) is MatchResult.YES
    assert named(mask, disk("wwn-0x5000c60015ea71ac")) is MatchResult.NO
    assert parse(f'[[rule]]\nid = "r"\non = ["mount"]\nmatch = {{ device = "{mask}" }}').rules


def test_a_partition_is_named_by_the_link_to_it() -> None:
    part = device(ResourceId(f"wwn-0x{DISK}", ("p1",)), name="sdb1", aliases=(f"wwn-0x{DISK}-part1",))
    other = device(ResourceId(f"wwn-0x{DISK}", ("p2",)), name="sdb2", aliases=(f"wwn-0x{DISK}-part2",))
    for mask in (f"/dev/disk/by-id/wwn-0x{DISK}-part1", f"scsi-3{DISK}-part1", f"dm-uuid-part1-mpath-3{DISK}"):
        assert (named(mask, part), named(mask, other)) == (MatchResult.YES, MatchResult.NO), mask


VOLUME = device(ResourceId("wwn-1", ("lv-x",)), name="dm-1", aliases=("dm:vg_db-pg", "vg:vg_db", "lv:vg_db/pg"))
MAP = device(ResourceId("wwn-2"), name="dm-2", aliases=("dm:mpatha", "/dev/mapper/mpatha"))


@pytest.mark.parametrize("mask", ["VG:vg_db", "vg_db/pg", "vg_db/*", "LV:vg_db/pg", "vg:vg_db/pg", "dm-name-vg_db-pg"])
def test_a_volume_is_named_as_lvm_writes_it(mask: str) -> None:
    assert (named(mask, VOLUME), named(mask, MAP)) == (MatchResult.YES, MatchResult.NO)


@pytest.mark.parametrize("mask", ["mpatha", "mpath*", "mapper/mpatha"])
def test_a_map_is_named_as_multipath_writes_it(mask: str) -> None:
    assert (named(mask, VOLUME), named(mask, MAP)) == (MatchResult.NO, MatchResult.YES)


@pytest.mark.parametrize("mask", ["vg_db", "pg", "lv:pg", "vg_db-pg"])
def test_a_name_that_may_mean_several_things_guards_and_never_lets_through(mask: str) -> None:
    assert (named(mask, VOLUME), named(mask, MAP)) == (MatchResult.PERHAPS, MatchResult.NO)
    assert interpret_mask(mask).problem and interpret_mask(mask).remedy


def test_equal_digests_mean_equal_verdicts_also_to_a_version_that_knows_no_other_spelling() -> None:
    def digest(mask: str) -> str:
        return Policy((rule(match=Match(device=(mask,))),)).digest

    assert digest("0x5000c5*") != digest("wwn-0x5000c5*") != digest("vg:a")


# -- of any device --------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Printed:
    """A device, and what programs print for it."""

    device: Device
    forms: tuple[str, ...]


def _number(first: str, rest: str) -> Printed:
    value = first + rest
    pairs = ":".join(value[at : at + 2] for at in range(0, len(value), 2))
    forms = (f"0x{value}", f"wwn-0x{value}", f"naa.{value}", f"3{value}", f"scsi-3{value}", f"dm-uuid-mpath-3{value}")
    forms += (value, value.upper(), pairs, pairs.upper(), f"/dev/disk/by-id/wwn-0x{value}", f"[0x{value}]")
    return Printed(disk(f"wwn-0x{value}"), forms)


def _nvme(value: str) -> Printed:
    value = f"00{value}"
    forms = (value, f"eui.{value}", f"nvme-eui.{value}", f"/dev/disk/by-id/nvme-eui.{value}", f"eui.{value.upper()}")
    return Printed(disk(f"eui-{value}", name="nvme0n1"), forms)


def _volume(names: tuple[str, str]) -> Printed:
    group, volume = names
    mapped = f"{group.replace('-', '--')}-{volume.replace('-', '--')}"
    aliases = (f"dm:{mapped}", f"/dev/mapper/{mapped}", f"vg:{group}", f"lv:{group}/{volume}", f"/dev/{group}/{volume}")
    made = device(ResourceId("wwn-1", (f"lv-{group}.{volume}",)), name="dm-1", aliases=aliases)
    return Printed(made, (f"{group}/{volume}", f"/dev/{group}/{volume}", f"dm-name-{mapped}", f"LV:{group}/{volume}"))


def _map(letters: str) -> Printed:
    name = f"mpath{letters}"
    aliases = (f"dm:{name}", f"/dev/mapper/{name}")
    made = device(ResourceId(f"wwn-{name}"), name="dm-2", aliases=aliases)
    return Printed(made, (name, f"/dev/mapper/{name}", f"dm-name-{name}"))


def _hex(length: int) -> st.SearchStrategy[str]:
    return st.text("0123456789abcdef", min_size=length, max_size=length)


_lvm = st.from_regex(r"[a-z_][a-z0-9_+.]{0,5}(-[a-z0-9]{1,3})?", fullmatch=True).filter(
    lambda name: name not in ("mapper", "disk", "block")
)
_printed = st.one_of(
    st.builds(_number, st.sampled_from("25"), _hex(15)),
    st.builds(_number, st.just("6"), _hex(31)),
    st.builds(_nvme, _hex(14)),
    st.builds(_volume, st.tuples(_lvm, _lvm)),
    st.builds(_map, st.text("abcxyz", min_size=1, max_size=3)),
)


@given(st.lists(_printed, min_size=1, max_size=5, unique_by=lambda each: each.device.resources))
def test_what_a_program_prints_names_that_device_and_no_other(machine: list[Printed]) -> None:
    for each in machine:
        for form in each.forms:
            meant = [other.device for other in machine if named(form, other.device) is not MatchResult.NO]
            assert meant == [each.device], form
            assert named(form, each.device) is MatchResult.YES, form


@given(st.text("0x5aC:-*?[]!wnegv/p_d.", min_size=1, max_size=12))
def test_a_mask_never_means_less_than_it_says(mask: str) -> None:
    surely, _ = expand_masks((mask,))
    assert surely[0] == mask
