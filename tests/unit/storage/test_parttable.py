# SPDX-License-Identifier: GPL-2.0-or-later
"""A partition that lies elsewhere than the table on the disk says is not the partition of that name."""

from __future__ import annotations

import pytest

from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage import parttable
from tools.rig.disks import LabDisks

DISK = DevNum(8, 0)


@pytest.fixture
def disks() -> LabDisks:
    """One; it has no table yet."""
    made = LabDisks()
    made.write(DISK, 0, b"")
    return made


def test_no_table_lists_nothing(disks: LabDisks) -> None:
    assert parttable.read_disk_table(disks, DISK) == {}


@pytest.mark.parametrize("there", [(1, 2049, 8192), (1, 2048, 8191), (3, 2048, 8192)])
def test_another_place_another_size_another_number(there: tuple[int, int, int]) -> None:
    listed = {1: (2048, 8192), 2: (10240, 4096)}
    assert parttable.matches_table((1, 2048, 8192), listed)
    assert not parttable.matches_table(there, listed)


def test_what_is_no_line_of_a_listing_is_left_out() -> None:
    assert parttable.parse("1 2048 8192\nnonsense\n2 x 1\n\n3 4 5 6\n") == {1: (2048, 8192)}


@pytest.mark.parametrize(
    ("table", "harmless"),
    [
        ({1: (2048, 9000), 2: (11048, 8)}, True),
        ({1: (2048, 4096)}, False),  # it has shrunk
        ({1: (1024, 16384)}, False),  # it has grown at both ends, so its data has moved
        ({2: (2048, 9000)}, False),
        ({1: (2048, 90000), 5: (4096, 8)}, False),  # an extended partition has taken its number
        ({}, False),
    ],
)
def test_only_more_space_at_the_end_is_harmless(table: dict[int, tuple[int, int]], harmless: bool) -> None:
    assert parttable.has_grown((1, 2048, 8192), table) is harmless


@pytest.mark.parametrize(
    ("name", "piece", "command"),
    [
        ("sda", "", "partx --update /dev/sda"),
        ("cciss!c0d0", "", "partx --update /dev/cciss/c0d0"),
        ("dm-3", "san1-part12", "kpartx -u -p -part /dev/dm-3"),
        ("dm-3", "san1p2", "kpartx -u -p p /dev/dm-3"),
        ("dm-3", "", "kpartx -u /dev/dm-3"),
    ],
)
def test_the_update_names_a_device_file_and_keeps_the_names_of_pieces(name: str, piece: str, command: str) -> None:
    assert parttable.update_command(Device(DISK, name, (), ("dm:san1",)), piece) == command
