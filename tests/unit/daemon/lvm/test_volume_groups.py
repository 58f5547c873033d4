# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk says which volume group it belongs to, and Pacemaker's view heeds it."""

from __future__ import annotations

import errno
from dataclasses import replace

import pytest
from lab_marks import PV
from lab_node import run

from enforcer.daemon.devices import volume_groups
from enforcer.daemon.devices.volume_groups import group_of
from enforcer.model.disks.resource import DevNum
from tools.rig.disks import Does, LabDisks
from tools.rig.machine import lv_uuid

DISK, OTHER = DevNum(8, 16), DevNum(8, 32)


@pytest.fixture
def disks() -> LabDisks:
    made = LabDisks()
    made.write(DISK, 0, PV)
    return made


def test_a_disk_names_its_group(disks: LabDisks) -> None:
    assert run(group_of(disks, DISK)) == "mgvg"


def test_a_disk_without_lvm_or_with_a_damaged_label_or_none_has_no_group(disks: LabDisks) -> None:
    disks.write(OTHER, 0, b"something else")
    assert run(group_of(disks, OTHER)) == ""
    disks.write(DISK, 4096 + 10, b"\xff")
    assert run(group_of(disks, DISK)) == ""
    assert run(group_of(disks, DevNum(9, 9))) == ""


def test_a_disk_that_cannot_be_read_is_not_taken_for_one_without_a_group(
    disks: LabDisks, monkeypatch: pytest.MonkeyPatch
) -> None:
    disks.fail(Does.MARKS, DISK, errno.EIO)
    with pytest.raises(OSError, match="Input/output"):
        run(group_of(disks, DISK))
    monkeypatch.setattr(volume_groups, "LABEL_WAIT", replace(volume_groups.LABEL_WAIT, within_s=0.1))
    answers = disks.hang(Does.MARKS, DISK)

    async def scenario() -> None:
        with pytest.raises(TimeoutError):
            await group_of(disks, DISK)
        answers.set()

    run(scenario())


def test_a_group_is_active_only_by_a_volume_of_lvm_with_a_live_table(tmp_path) -> None:
    maps = (("my--vg-db", lv_uuid("a"), "8"), ("new-db", lv_uuid("b"), "0"), ("other-db", "CRYPT-LUKS2-1", "8"))
    for number, told in enumerate(maps):
        (tmp_path / f"sys/block/dm-{number}/dm").mkdir(parents=True)
        for file, text in zip(("dm/name", "dm/uuid", "size"), told, strict=True):
            (tmp_path / f"sys/block/dm-{number}" / file).write_text(f"{text}\n")
    assert volume_groups.active_groups(tmp_path) == {"my-vg"}
