# SPDX-License-Identifier: GPL-2.0-or-later
"""Every name that a device shows can stand in a rule, as any program writes it. It means what has that name here."""

from __future__ import annotations

import functools
import re
import tempfile
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from lab_machine import node_of_two

from enforcer.model.disks.resource import Device, UseKind
from enforcer.policy.match import MatchResult, match_device
from enforcer.policy.rules import Match, Rule
from tools.rig.machine import Machine, designator, naa, page83

# Also names that look like something else.
NAMES = ("data", "mpatha", "mpathb", "vg", "lv", "dm-1", "sdb", "md0", "a-b", "p1", "5000c5", "serial", "web_1", "feed")


def spelled(name: str) -> Iterator[str]:
    """One name of a device in the words of lsblk, multipath, udev, LVM and storage arrays."""
    yield name
    if found := re.fullmatch(r"wwn-0x([0-9a-f]+)(-part\d+|/.*)?", name):
        number, rest = found[1], found[2] or ""
        yield from (f"{form}{rest}" for form in (f"0x{number}", f"wwn-0x{number.upper()}", f"naa.{number}"))
        yield from (f"{form}{rest}" for form in (f"3{number}", f"scsi-3{number}", f"/dev/disk/by-id/wwn-0x{number}"))
        yield ":".join(re.findall("..", number)).upper() + rest
    elif found := re.fullmatch(r"eui-([0-9a-f]+)(.*)", name):
        yield from (f"eui.{found[1]}{found[2]}", f"/dev/disk/by-id/nvme-eui.{found[1]}{found[2]}")
    elif name.startswith("scsi-ATA_"):
        yield from (f"ata-{name[9:]}", f"/dev/disk/by-id/ata-{name[9:]}")
    elif name.startswith("dm:"):
        yield from (f"dm-name-{name[3:]}", f"/dev/disk/by-id/dm-name-{name[3:]}", f"/dev/mapper/{name[3:]}")
    elif name.startswith("lv:"):
        yield from (name[3:], f"LV:{name[3:]}", f"/dev/{name[3:]}")
    elif found := re.fullmatch(r"(vg|serial|partuuid|partlabel):(.*)", name):
        yield f"{found[1].upper()}:{found[2]}"


def meant(mask: str, devices: tuple[Device, ...]) -> dict[str, MatchResult]:
    rule = Rule("r", frozenset({UseKind.MOUNT}), match=Match(device=(mask,)))
    answers = {device.name: match_device(rule, device) for device in devices}
    return {name: answer for name, answer in answers.items() if answer is not MatchResult.NO}


def machine(root: Path, groups: list[tuple[str, str]], maps: list[str]) -> tuple[Device, ...]:
    """A disk with two partitions for each group, whose volume lies on the first; a LUN with two paths for each map."""
    made, paths = Machine(root), 0
    for at, (group, volume) in enumerate(groups):
        disk = f"sd{'ghijkl'[at]}"
        ata = designator(1, f"ATA     ST4000  ZDH{at}".encode(), code_set=2)
        number = naa(f"5000c50015ea71{at:02x}")
        made.scsi(disk, f"8:{16 * at + 96}", vpd83=page83(number, ata) if at % 2 else page83(ata), serial=f"ZDH{at}")
        for part in (1, 2):
            uevent = f"PARTUUID=1234-{at}{part}\nPARTNAME={group}{part}\n"
            made.part(disk, part, f"8:{16 * at + 96 + part}", uevent=uevent)
        mapped = f"{group.replace('-', '--')}-{volume.replace('-', '--')}"
        made.dm(at, mapped, f"LVM-{str(at) * 64}", f"{disk}1")
    for at, name in enumerate(maps, len(groups)):
        wwn = f"600140522d1d6a7a8d74f1cb9e2c3a{at:02x}"
        both = [f"sd{letter}{letter}" for letter in "abcdefghijklmnopqrstuvwxyz"[2 * at : 2 * at + 2]]
        for disk in both:
            paths += 1
            made.scsi(disk, f"65:{16 * paths}", wire=f"rport-{paths}:0-1", vpd83=page83(naa(wwn)), serial=f"S{at}")
        made.dm(at, name, f"mpath-3{wwn}", *both)
    return made.ids().resolve_all()


@pytest.mark.thorough
@settings(max_examples=max(25, settings.default.max_examples // 2))
@given(
    st.lists(st.tuples(st.sampled_from(NAMES), st.sampled_from(NAMES)), max_size=4, unique_by=lambda names: names[0]),
    st.lists(st.sampled_from(("mpatha", "mpathb", "san", "600140522d")), max_size=3, unique=True),
)
def test_any_name_that_a_device_shows_means_it_in_every_spelling(
    groups: list[tuple[str, str]], maps: list[str]
) -> None:
    with tempfile.TemporaryDirectory() as directory:
        devices = machine(Path(directory) / "root", groups, maps)
    for device in devices:
        assert device.resources and not device.problem
        for name in device.aliases:
            here = meant(name, devices)
            assert here[device.name] is MatchResult.YES
            others = {other.name for other in devices if {r.lun for r in other.resources} & {device.resources[0].lun}}
            assert set(here) <= others, f"{name} means another LUN, too"
            for mask in spelled(name):
                assert meant(mask, devices) == here, f"{mask} for {name}"


@functools.cache
def one_machine() -> tuple[Device, ...]:
    groups = [("data", "web_1"), ("mpatha", "feed"), ("dm-1", "p1"), ("5000c5", "a-b")]
    with tempfile.TemporaryDirectory() as directory:
        return machine(Path(directory) / "root", groups, ["mpathb", "600140522d"])


@given(st.data())
def test_a_mask_that_fits_a_name_as_it_is_written_means_no_more_than_that(data: st.DataObject) -> None:
    """So rules that were written before other spellings were understood decide as they did."""
    devices = one_machine()
    name = data.draw(st.sampled_from(sorted({alias for device in devices for alias in device.aliases})))
    start = data.draw(st.integers(0, len(name)))
    end = data.draw(st.integers(start, len(name)))
    mask = name[:start] + data.draw(st.sampled_from(("*", "?" * (end - start)))) + name[end:]
    # The name of a LUN means everything that lies on it.
    names = {each.name: {*each.aliases, *(resource.lun for resource in each.resources)} for each in devices}
    fitting = {device for device, known in names.items() if any(fnmatchcase(name, mask) for name in known)}
    assert set(meant(mask, devices)) == fitting


def test_the_name_of_a_drbd_volume_means_it_with_the_disk_below_and_that_disk_alone_does_not(tmp_path: Path) -> None:
    """Both of its nodes see the volume. A rule that only perhaps means it leaves it to defaults that refuse it."""
    made = node_of_two(Machine(tmp_path / "node"), "DISK-1")
    made.part("drbd0", 1, "147:1", name="drbd0p1")
    devices = made.ids().resolve_all()
    both = {"drbd0": MatchResult.YES, "drbd0p1": MatchResult.YES}
    for mask in ("drbd-r0_0", "drbd-*", "/dev/drbd/by-res/r0"):
        assert meant(mask, devices) == both, mask
    assert meant("scsi-ACME_DISK_DISK-1", devices) == {"sdc": MatchResult.YES} | dict.fromkeys(
        both, MatchResult.PERHAPS
    )
