# SPDX-License-Identifier: GPL-2.0-or-later
"""A partition that lies elsewhere than the table on the disk says is not the partition of that name."""

from __future__ import annotations

import pytest

from enforcer.model.resource import DevNum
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
    assert parttable.on_disk(disks, DISK) == {}


@pytest.mark.parametrize("there", [(1, 2049, 8192), (1, 2048, 8191), (3, 2048, 8192)])
def test_another_place_another_size_another_number(there: tuple[int, int, int]) -> None:
    listed = {1: (2048, 8192), 2: (10240, 4096)}
    assert parttable.agrees((1, 2048, 8192), listed)
    assert not parttable.agrees(there, listed)


def test_what_is_no_line_of_a_listing_is_left_out() -> None:
    assert parttable.parse("1 2048 8192\nnonsense\n2 x 1\n\n3 4 5 6\n") == {1: (2048, 8192)}
