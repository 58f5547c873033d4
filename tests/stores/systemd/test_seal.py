# SPDX-License-Identifier: GPL-2.0-or-later
"""The flags of mount points, on real filesystems that are mounted below a directory. It takes root."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from enforcer.boot.fstab.tables import unit_name
from enforcer.boot.seal_commands import WAITING, MountPointGuard
from enforcer.install import seal
from tools.scaling.first_uses import Work, _calls_counted

LINE = "/dev/sdx /srv/db ext4 defaults"
NESTED = f"{LINE}\n/dev/sdy /srv/db/wal ext4 defaults"


class Machine:
    """A root of its own, and a systemd whose one service has just failed."""

    def __init__(self, root: Path) -> None:
        self.root, self.commands = root, []
        self.points = MountPointGuard(root, lambda: self, lambda command: self.commands.append(" ".join(command)))

    def failed_units(self, masks):
        return ["db.service"]

    def get(self, unit, key):
        return {"InactiveEnterTimestampMonotonic": 1 << 62, "UnitFileState": "enabled", "ActiveState": "failed"}.get(
            key
        )

    def at(self, path: str) -> Path:
        return self.root / path.lstrip("/")

    def tool(self, *command: str, on: str) -> str:
        return subprocess.run([*command, self.at(on)], check=True, capture_output=True, errors="replace").stdout

    def boot(self, fstab: str, *waiting: str) -> list[str]:
        self.at("etc/fstab").write_bytes(os.fsencode(f"{fstab}\n"))
        return [said for path in waiting for said in self.points.on_waiting(unit_name(path))]

    def mount(self, path: str, fstype: str = "tmpfs") -> None:
        self.at(path).mkdir(parents=True, exist_ok=True)
        self.tool("mount", "-t", fstype, "none", on=path)

    def mounted(self, path: str) -> list[str]:
        return [*self.points.on_mounted(unit_name(path))]

    def crash(self) -> None:
        shutil.rmtree(self.at("run"))

    def is_sealed(self, path: str) -> bool:
        return "i" in self.tool("lsattr", "-d", on=path).split()[0]


@pytest.fixture
def machine(tmp_path):
    made = Machine(tmp_path / "root")
    made.mount("/")
    made.tool("mount", "--make-private", on="/")
    for directory in ("etc", "var/lib/enforcer"):
        made.at(directory).mkdir(parents=True)
    yield made
    made.tool("umount", "--lazy", on="/")


@pytest.mark.parametrize("path", ["/srv/db", "/top", "/srv/a b-%i$x\\x2d", "/.ü/\udcff"], ids=range(4))
def test_a_directory_takes_no_file_until_it_is_mounted(machine, path):
    written = path.replace("\\", "\\134").replace(" ", "\\040")
    assert machine.boot(f"/dev/sdx {written} ext4 defaults", path) == []
    with pytest.raises(PermissionError):
        machine.at(f"{path}/file").touch()
    assert machine.mounted(path) == [] and machine.is_sealed(path) and not machine.commands  # it was refused
    machine.mount(path)
    assert machine.mounted(path) == [f"db.service has failed before {path} was mounted, and is started again"]
    assert machine.mounted(path) == [] and machine.commands == [
        f"systemd-tmpfiles --create --prefix={path}",
        "systemctl reset-failed -- db.service",
        "systemctl start --no-block --job-mode=fail -- db.service",
    ]
    machine.tool("umount", on=path)
    assert not machine.is_sealed(path) and not os.listxattr(machine.at(path)) and not machine.at(seal.RECORD).exists()


def test_a_mounted_filesystem_is_not_sealed(machine):
    machine.mount("/srv/db")
    machine.boot(LINE, "/srv/db")
    assert not machine.is_sealed("/srv/db") and machine.mounted("/srv/db") == []


def test_a_mount_that_comes_while_the_directory_is_being_sealed_gets_no_flag(machine):
    with seal.locked(machine.root) as seals:
        machine.mount("/srv/db")
        seals.keep_only([seals.place("/srv/db")])
    assert not machine.is_sealed("/srv/db")


def test_the_flag_is_cleared_after_a_crash_also_below_a_mount_and_content_stays(machine):
    machine.at("srv/db").mkdir(parents=True)
    machine.at("srv/db/old").write_text("kept")
    machine.boot(LINE, "/srv/db")
    machine.crash()
    machine.mount("/srv")
    assert seal.clear_all(machine.root) == []
    machine.tool("umount", on="/srv")
    assert not machine.is_sealed("/srv/db") and machine.at("srv/db/old").read_text() == "kept"


def test_the_flag_of_an_administrator_stays(machine):
    machine.at("srv/db").mkdir(parents=True)
    machine.tool("chattr", "+i", on="/srv/db")
    assert machine.boot(LINE, "/srv/db") == [] == seal.clear_all(machine.root) and machine.is_sealed("/srv/db")


def test_a_flag_that_an_administrator_has_cleared_stays_off(machine):
    machine.boot(LINE, "/srv/db")
    machine.tool("chattr", "-i", on="/srv/db")
    assert [*machine.points.check()] == [] and not machine.is_sealed("/srv/db")


@pytest.mark.parametrize("fstab", ["", f"{LINE},noauto", f"{LINE},x-systemd.automount"])
def test_the_flag_goes_when_the_line_no_longer_starts_at_boot(machine, fstab):
    machine.boot(LINE, "/srv/db")
    assert [*machine.points.check()] == [] and machine.is_sealed("/srv/db")
    machine.boot(fstab)
    assert [*machine.points.check()] == [] and not machine.is_sealed("/srv/db")


@pytest.mark.parametrize("exists", [False, True])
def test_a_nested_mount_point_is_sealed_in_the_filesystem_above_it(machine, exists):
    if exists:
        machine.at("srv/db/wal").mkdir(parents=True)
    assert machine.boot(NESTED, "/srv/db/wal", "/srv/db") == []
    assert machine.is_sealed("/srv/db/wal") if exists else not machine.at("srv/db/wal").exists()
    machine.mount("/srv/db")
    machine.mounted("/srv/db")
    assert machine.is_sealed("/srv/db/wal") and not machine.is_sealed("/srv/db")
    machine.mount("/srv/db/wal")
    machine.mounted("/srv/db/wal")
    for path in ("/srv/db/wal", "/srv/db"):
        machine.tool("umount", on=path)
        assert not machine.is_sealed(path)
    assert not exists or not machine.is_sealed("/srv/db/wal")


def test_a_flag_on_a_filesystem_that_is_away_is_cleared_when_that_is_back(machine):
    machine.mount("/srv/db")
    machine.boot(NESTED, "/srv/db/wal")
    machine.at("away").mkdir()
    machine.tool("mount", "--move", machine.at("srv/db"), on="/away")
    assert seal.clear_all(machine.root) == ["/srv/db/wal may keep the immutable flag, because /srv/db is not mounted"]
    machine.tool("mount", "--move", machine.at("away"), on="/srv/db")
    assert seal.clear_all(machine.root) == [] and not machine.is_sealed("/srv/db/wal")


def test_the_flag_of_another_node_is_cleared_after_the_mount(machine):
    machine.mount("/srv/db")
    machine.boot(NESTED, "/srv/db/wal")
    machine.at(seal.RECORD).unlink()
    machine.mount("/srv/db/wal")
    machine.mounted("/srv/db/wal")
    machine.tool("umount", on="/srv/db/wal")
    assert not machine.is_sealed("/srv/db/wal")


@pytest.mark.parametrize("fault", ["no flags", "read-only"])
def test_without_the_flag_the_services_still_start_again(machine, fault):
    machine.mount("/srv", "ramfs" if fault == "no flags" else "tmpfs")
    machine.at("srv/db").mkdir()
    if fault == "read-only":
        machine.tool("mount", "-o", "remount,ro", on="/srv")
    (said,) = machine.boot(LINE, "/srv/db")
    machine.mount("/srv/db")
    assert said.startswith("services can write into /srv/db") and len(machine.mounted("/srv/db")) == 1
    assert machine.commands and not machine.at(seal.RECORD).exists()


def test_no_flag_is_set_without_its_record(machine):
    machine.at("srv/db").mkdir(parents=True)
    machine.at("var/lib/enforcer").rmdir()
    with pytest.raises(OSError, match="sealed"):
        machine.boot(LINE, "/srv/db")
    assert not machine.is_sealed("/srv/db")


def test_no_directory_takes_the_place_of_a_file_that_is_bound(machine):
    assert machine.boot("/srv/db/file /etc/file none bind", "/etc/file") == [] and not machine.at("etc/file").exists()


def test_a_line_costs_no_more_beside_many_that_wait(machine):
    """Each line of a boot has a process of its own, and all wait for one lock."""

    def calls(count):
        paths = [f"/srv/{count}/{number}" for number in range(count)]
        fstab = "\n".join(f"/dev/sdx {path} ext4 defaults" for path in paths)
        machine.boot(fstab, paths[0])
        for path in paths[1:]:
            (machine.root / WAITING / unit_name(path)).touch()
        machine.boot(fstab, paths[0])
        with _calls_counted(work := Work()):
            assert machine.boot(fstab, paths[-1]) == []
        assert machine.is_sealed(paths[-1])
        return work.calls

    one, few, many = calls(1), calls(1 + 10), calls(1 + 80)
    assert many - one <= 1.25 * 8 * (few - one)
