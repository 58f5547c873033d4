# SPDX-License-Identifier: GPL-2.0-or-later
"""What device-mapper counts, against what was found; on a made-up /sys, for maps belong to the whole machine."""

from __future__ import annotations

from pathlib import Path

import pytest

from enforcer.model.disks.resource import DevNum
from enforcer.storage import mounts
from enforcer.umount.users.kernel_uses import KernelUse, KernelUseKind
from enforcer.umount.users.namespaces import MountNamespace
from enforcer.umount.users.processes import ProcessScanResult, ProcessUse
from enforcer.umount.users.subject import ExpandedSubject, NamespaceMounts
from enforcer.umount.users.use_report import UnnamedUses
from tools.rig.disks import LabDisks

MAP = DevNum(253, 3)
READER = ProcessUse(7, devices=1)
SWAP = KernelUse(KernelUseKind.SWAP, "/dev/dm-3")


@pytest.fixture
def disks(tmp_path: Path) -> LabDisks:
    device = tmp_path / "sys/devices/virtual/block/dm-3"
    (device / "dm").mkdir(parents=True)
    (tmp_path / "sys/dev/block").mkdir(parents=True)
    (tmp_path / f"sys/dev/block/{MAP}").symlink_to(device)
    return LabDisks(tmp_path)


@pytest.mark.parametrize(
    ("opens", "mounted", "processes", "kernel", "unnamed"),
    [
        (0, "", [], [], 0),
        (1, MAP, [], [], 0),
        (1, "", [], [SWAP], 0),
        (2, MAP, [READER], [], 0),
        (4, MAP, [READER], [], 2),
    ],
)
def test_openers_that_nobody_is_known_for_are_counted(
    disks: LabDisks, opens: int, mounted: object, processes: list[ProcessUse], kernel: list[KernelUse], unnamed: int
) -> None:
    disks.mapper.opens[MAP] = opens
    table = mounts.parse(f"30 1 {mounted or '8:1'} / /srv rw - ext4 /dev/x rw\n".encode())
    look = UnnamedUses(NamespaceMounts((MountNamespace("mnt:[1]", 1, table),)), disks)
    said = list(look.uses(ExpandedSubject(frozenset(), frozenset({MAP})), ProcessScanResult(processes), kernel))
    times = "time" if unnamed == 1 else "times"
    assert said == ([f"dm-3 is open {unnamed} more {times} than can be named"] if unnamed else [])


def test_a_btrfs_that_is_in_no_table_is_seen(disks: LabDisks) -> None:
    devices = disks.root / "sys/fs/btrfs/1234/devices"
    devices.mkdir(parents=True)
    (disks.root / "sys/devices/virtual/block/dm-3/dev").write_text(f"{MAP}\n")
    (devices / "dm-3").symlink_to(disks.root / "sys/devices/virtual/block/dm-3")
    (said,) = UnnamedUses(NamespaceMounts(()), disks).uses(
        ExpandedSubject(frozenset(), frozenset({MAP})), ProcessScanResult(), []
    )
    assert said.startswith("dm-3 holds a live btrfs that is in no mount table")
