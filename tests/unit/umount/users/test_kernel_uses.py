# SPDX-License-Identifier: GPL-2.0-or-later
"""Uses by the kernel that cannot be made on any machine: lists as its source writes them, with paths that are real."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path

import pytest

from enforcer.model.disks.resource import DevNum
from enforcer.umount.users.kernel_uses import KernelUse, KernelUses
from enforcer.umount.users.namespaces import read_all
from enforcer.umount.users.subject import ExpandedSubject, NamespaceMounts, by_path

DISK = DevNum(8, 16)
Look = Callable[[KernelUses], Iterable[KernelUse]]


class Lists:
    """Made-up /proc and /sys, about a real file."""

    def __init__(self, place: Path) -> None:
        self.root, self.file = place / "root", place / "a file"
        self.file.write_text("")
        self.mounts = NamespaceMounts(read_all(Path("/proc"), ()))
        filesystems = by_path(bytes(self.file), self.mounts).filesystems
        self.uses = KernelUses(ExpandedSubject(filesystems, frozenset({DISK})), self.mounts, self.root)

    def write(self, path: str, text: str) -> None:
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text(text)


@pytest.fixture
def lists(tmp_path: Path) -> Lists:
    return Lists(tmp_path)


def test_a_swap_file(lists: Lists) -> None:
    name = str(lists.file).replace(" ", r"\040")
    lists.write("proc/swaps", f"Filename\t\t\t\tType\t\tSize\n{name} file 1024 0 -2\n/proc/version file 1 0 -3\n")
    assert [str(use) for use in lists.uses.swap()] == [f"{lists.file} is active swap"]


def test_an_nfs_export(lists: Lists) -> None:
    name = str(lists.file).replace(" ", r"\040")
    lists.write(
        "proc/fs/nfsd/exports",
        f"# Version 1.1\n# Path Client(Flags) # IPs\n{name}\t10.0.0.0/8(rw,sync)\n/proc\t*(ro)\n",
    )
    assert [str(use) for use in lists.uses.nfs_exports()] == [f"the NFS server exports {lists.file} to 10.0.0.0/8"]


def test_scsi_targets(lists: Lists) -> None:
    core, status = "sys/kernel/config/target/core", "Status: ACTIVATED  Max Queue Depth: 0  SectorSize: 512\n        "
    block = (
        status + "iBlock device: sdb  UDEV PATH: /dev/x  readonly: 0\n        Major: {} Minor: 16  CLAIMED: IBLOCK\n"
    )
    lists.write(f"{core}/iblock_0/mine/info", block.format(8))
    lists.write(f"{core}/iblock_0/mine/udev_path", "/dev/x\n")
    lists.write(f"{core}/iblock_1/other/info", block.format(9))
    lists.write(
        f"{core}/fileio_0/image/info", f"{status}TCM FILEIO ID: 0        File: {lists.file}  Size: 1  Mode: O_DSYNC\n"
    )
    lists.write(f"{core}/fileio_0/image/udev_path", f"{lists.file}\n")
    lists.write(f"{core}/alua/lu_gps/default_lu_gp/lu_gp_id", "0\n")
    assert [str(use) for use in lists.uses.scsi_targets()] == [
        f"the SCSI target (LIO) serves {lists.file} as fileio_0/image",
        "the SCSI target (LIO) serves /dev/x as iblock_0/mine",
    ]


def test_nvme_targets(lists: Lists) -> None:
    place = "sys/kernel/config/nvmet/subsystems/nqn.2026-01.org:a/namespaces"
    for number, path, enabled in ((1, lists.file, 1), (2, lists.file, 0), (3, "/proc/version", 1)):
        lists.write(f"{place}/{number}/device_path", f"{path}\n")
        lists.write(f"{place}/{number}/enable", f"{enabled}\n")
    said = f"the NVMe target serves {lists.file} as nqn.2026-01.org:a namespace 1"
    assert [str(use) for use in lists.uses.nvme_targets()] == [said]


@pytest.mark.parametrize(
    "look", [KernelUses.swap, KernelUses.nfs_exports, KernelUses.scsi_targets, KernelUses.nvme_targets]
)
def test_without_its_list_there_is_no_use(lists: Lists, look: Look) -> None:
    assert list(look(lists.uses)) == []
