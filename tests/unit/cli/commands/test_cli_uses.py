# SPDX-License-Identifier: GPL-2.0-or-later
"""How ``enforcer uses`` understands names, and how it says what was found."""

from __future__ import annotations

from pathlib import Path

import pytest
from lab_machine import A, three_luns

from enforcer.cli.commands import uses
from enforcer.model.disks.resource import DevNum
from enforcer.umount.users.answer import Answer, MountPoint, OwnerUse
from enforcer.umount.users.kernel_uses import KernelUse, Kind
from enforcer.umount.users.managers import Manager, Need
from enforcer.umount.users.namespaces import read_all
from enforcer.umount.users.owners import Kind as OwnerKind
from enforcer.umount.users.owners import Owner
from enforcer.umount.users.processes import Process
from enforcer.umount.users.subject import Mounts, Subject
from enforcer.util.errors import EnforcerError
from tools.rig.machine import Machine

DB, WAL = DevNum(253, 1), DevNum(253, 2)
MANUAL = Path(__file__).parents[4] / "docs/umount.md"


@pytest.mark.parametrize(("name", "dev"), [(A, "8:0"), (f"{A}/p1", "8:1"), ("PARTUUID=1234-01", "8:1")])
def test_a_device_is_found_by_the_names_of_its_lun(tmp_path: Path, name: str, dev: str) -> None:
    machine = three_luns(Machine(tmp_path / "root"))
    found = uses.subject(name, Mounts(read_all(Path("/proc"), ())), machine.root)
    assert found == Subject(frozenset(), frozenset({DevNum.parse(dev)}))


def test_a_name_that_nothing_has_is_an_error_with_a_remedy(tmp_path: Path) -> None:
    machine = three_luns(Machine(tmp_path / "root"))
    with pytest.raises(EnforcerError, match="there is no block device") as error:
        uses.subject(A[:-1] + "b", Mounts(read_all(Path("/proc"), ())), machine.root)
    assert "lsblk" in error.value.hint


def test_a_path_that_is_too_long_is_an_error() -> None:
    with pytest.raises(EnforcerError, match="File name too long"):
        uses.subject("/" + "x" * 5000, Mounts(read_all(Path("/proc"), ())), Path("/"))


def test_the_manual_shows_what_is_printed() -> None:
    postgres = [Process(pid, reading=1) for pid in range(11)] + [Process(pid, reading=3, writing=1) for pid in range(3)]
    answer = Answer(
        Subject(frozenset({DB})),
        mounts=[MountPoint("/srv/db", "ext4", "/dev/mapper/vg-db", DB)],
        below=[MountPoint("/srv/db/wal", "xfs", "/dev/mapper/vg-wal", WAL)],
        owners=[
            OwnerUse(Owner(OwnerKind.UNIT, "postgresql@16-main.service"), tuple(postgres)),
            OwnerUse(Owner(OwnerKind.SESSION, "3", 1000), (Process(1, directory=True),)),
        ],
        kernel=[KernelUse(Kind.LOOP, "loop0", "/srv/db/images/disk.img")],
        needs=[Need(Manager.SYSTEMD, "backup.service"), Need(Manager.PACEMAKER, "fs_db")],
    )
    assert "\n".join(uses.as_text(answer)) in MANUAL.read_text()
