# SPDX-License-Identifier: GPL-2.0-or-later
"""A device has left a btrfs only if newer superblocks show the whole filesystem without it."""

from __future__ import annotations

import pytest
from companion_disks import RAW, A, B, C, Disks

from tools.rig.labels import BTRFS_AT, btrfs_label


@pytest.mark.parametrize(
    ("devices", "devid", "uuid", "generation", "retired"),
    [
        pytest.param(2, 3, b"c", 5, {C}, id="removed"),
        pytest.param(2, 2, b"c", 5, {C}, id="removed, and its number used again"),
        pytest.param(3, 3, b"c", 5, set(), id="an outdated member"),
        pytest.param(2, 3, b"c", 9, set(), id="as new"),
    ],
)
def test_an_older_device_is_retired_if_the_btrfs_is_whole_without_it(devices, devid, uuid, generation, retired):
    disks = Disks()
    disks.put(A, BTRFS_AT, btrfs_label(RAW, devices, 1, generation=9, uuid=b"a"))
    disks.put(B, BTRFS_AT, btrfs_label(RAW, devices, 2, generation=9, uuid=b"b"))
    disks.put(C, BTRFS_AT, btrfs_label(RAW, 3, devid, generation=generation, uuid=uuid))
    found = disks.look("btrfs")
    assert (found.devices, found.retired) == ((B, C), retired)


@pytest.mark.parametrize(
    ("devices", "generation", "opened"),
    [
        pytest.param(2, 5, (B,), id="replaced"),
        pytest.param(2, 9, (B, C), id="as new"),
        pytest.param(3, 5, (B, C), id="the btrfs is not whole"),
    ],
)
def test_a_disk_whose_successor_has_its_number_and_uuid_is_left_out(devices, generation, opened):
    disks = Disks()
    disks.put(A, BTRFS_AT, btrfs_label(RAW, devices, 1, generation=9, uuid=b"a"))
    disks.put(B, BTRFS_AT, btrfs_label(RAW, devices, 2, generation=9, uuid=b"b"))
    disks.put(C, BTRFS_AT, btrfs_label(RAW, devices, 2, generation=generation, uuid=b"b"))
    found = disks.look("btrfs")
    assert (found.devices, found.retired) == (opened, set())
