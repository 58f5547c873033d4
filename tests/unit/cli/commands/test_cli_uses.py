# SPDX-License-Identifier: GPL-2.0-or-later
"""How ``enforcer uses`` understands names, and how it says what was found."""

from __future__ import annotations

from pathlib import Path

import pytest
from lab_machine import A, three_luns

from enforcer.cli.commands import uses
from enforcer.model.disks.resource import DevNum
from enforcer.umount.users.kernel_uses import KernelUse, KernelUseKind
from enforcer.umount.users.managers import ConfiguredNeed, ManagerKind
from enforcer.umount.users.namespaces import read_all
from enforcer.umount.users.owners import Owner, OwnerKind
from enforcer.umount.users.processes import ProcessUse
from enforcer.umount.users.subject import NamespaceMounts, UseSubject
from enforcer.umount.users.use_report import MountPoint, OwnerUse, UseReport
from enforcer.util.errors import EnforcerError
from tools.rig.machine import Machine

DB, WAL = DevNum(253, 1), DevNum(253, 2)
MANUAL = Path(__file__).parents[4] / "docs/umount.md"


@pytest.mark.parametrize(("name", "dev"), [(A, "8:0"), (f"{A}/p1", "8:1"), ("PARTUUID=1234-01", "8:1")])
def test_a_device_is_found_by_the_names_of_its_lun(tmp_path: Path, name: str, dev: str) -> None:
    machine = three_luns(Machine(tmp_path / "root"))
    found = uses.resolve_subject(name, NamespaceMounts(read_all(Path("/proc"), ())), machine.root)
    assert found == UseSubject(frozenset(), frozenset({DevNum.parse(dev)}))


def test_a_name_that_nothing_has_is_an_error_with_a_remedy(tmp_path: Path) -> None:
    machine = three_luns(Machine(tmp_path / "root"))
    with pytest.raises(EnforcerError, match="there is no block device") as error:
        uses.resolve_subject(A[:-1] + "b", NamespaceMounts(read_all(Path("/proc"), ())), machine.root)
    assert "lsblk" in error.value.hint


def test_a_path_that_is_too_long_is_an_error() -> None:
    with pytest.raises(EnforcerError, match="File name too long"):
        uses.resolve_subject("/" + "x" * 5000, NamespaceMounts(read_all(Path("/proc"), ())), Path("/"))


def test_the_manual_shows_what_is_printed() -> None:
    postgres = [ProcessUse(pid, reading=1) for pid in range(11)] + [
        ProcessUse(pid, reading=3, writing=1) for pid in range(3)
    ]
    answer = UseReport(
        UseSubject(frozenset({DB})),
        mounts=[MountPoint("/srv/db", "ext4", "/dev/mapper/vg-db", DB)],
        below=[MountPoint("/srv/db/wal", "xfs", "/dev/mapper/vg-wal", WAL)],
        owners=[
            OwnerUse(Owner(OwnerKind.UNIT, "postgresql@16-main.service"), tuple(postgres)),
            OwnerUse(Owner(OwnerKind.SESSION, "3", 1000), (ProcessUse(1, directory=True),)),
        ],
        kernel=[KernelUse(KernelUseKind.LOOP, "loop0", "/srv/db/images/disk.img")],
        needs=[ConfiguredNeed(ManagerKind.SYSTEMD, "backup.service"), ConfiguredNeed(ManagerKind.PACEMAKER, "fs_db")],
    )
    assert "\n".join(uses.as_text(answer)) in MANUAL.read_text()
