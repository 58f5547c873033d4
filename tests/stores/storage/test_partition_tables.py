# SPDX-License-Identifier: GPL-2.0-or-later
"""Partition tables that sfdisk has written."""

from __future__ import annotations

import subprocess

import pytest

from enforcer.model.disks.resource import DevNum
from enforcer.storage import parttable
from tools.rig.disks import LabDisks

DISK = DevNum(8, 0)


@pytest.fixture
def disks() -> LabDisks:
    """One; it has no table yet."""
    made = LabDisks()
    made.write(DISK, 0, b"")
    return made


@pytest.mark.parametrize("label", ["dos", "gpt"])
def test_the_table_on_the_disk_is_read(disks: LabDisks, label: str) -> None:
    table = f"label: {label}\nstart=2048, size=8192\nsize=4096\n"
    subprocess.run(["sfdisk", "--quiet", disks.path(DISK)], input=table.encode(), check=True)
    assert parttable.read_disk_table(disks, DISK) == {1: (2048, 8192), 2: (10240, 4096)}


def test_logical_partitions_are_read(disks: LabDisks) -> None:
    table = b"label: dos\nstart=2048, size=20480, type=5\nstart=4096, size=2048\n"
    subprocess.run(["sfdisk", "--quiet", disks.path(DISK)], input=table, check=True)
    found = parttable.read_disk_table(disks, DISK)
    assert found[5] == (4096, 2048)
    assert parttable.matches_table((1, 2048, 2), found), "the kernel lets an extended partition be two sectors"
