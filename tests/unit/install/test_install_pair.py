# SPDX-License-Identifier: GPL-2.0-or-later
"""The parts of ``enforcer setup --pair`` that need no sanlock: options, the choice of the disk, the settings."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from lab_day import enforcer
from lab_machine import A, C, three_luns

from enforcer import settings
from enforcer.install.pair import disk, settings_file
from enforcer.install.pair.services import PairServices, run_command
from enforcer.util.errors import BadConfiguration, Exit, UsageError
from tools.rig.machine import Machine

WANTED = settings_file.pair_values("/dev/disk/by-id/x", 2, ["wwn-0x5*"])


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        ("--pair sdc --reserve x", Exit.USAGE, "1 on the first node"),
        ("--pair sdc --host-id 33 --reserve x", Exit.USAGE, "from 1 to 32"),
        ("--pair sdc --host-id 1", Exit.USAGE, "add --reserve"),
        ("--pair sdc --host-id 1 --reserve x --root /tmp", Exit.USAGE, "cannot be used with"),
        ("--host-id 1", Exit.USAGE, "need --pair"),
        ("--pair sdc --host-id 1 --reserve x", Exit.NO_PERMISSION, "only root"),
    ],
)
def test_a_wrong_command_is_refused_with_a_remedy(words: str, code: int, said: str, monkeypatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    answer = enforcer("setup", *words.split())
    assert answer.code == code and said in answer.err and "hint: " in answer.err


@pytest.fixture
def devices(tmp_path: Path) -> dict:
    machine = three_luns(Machine(tmp_path))
    machine.dm(0, "mpatha", "mpath-36" + "a" * 31, "sda", "sdb")
    return {device.name: device for device in machine.ids().resolve_all()}


@pytest.mark.parametrize(
    ("name", "mask", "said"),
    [
        ("sda", C, "only one path"),
        ("sdc", "wwn-0x6*", "also names"),
        ("sdc1", C, "also names"),
        ("dm-0", A.removeprefix("wwn-"), "also names"),
        ("sdc", "wwn-0x5*", "names no LUN"),
    ],
)
def test_the_leases_lie_on_a_whole_lun_that_is_not_reserved(devices: dict, name: str, mask: str, said: str) -> None:
    disk.check_place(devices["dm-0"], list(devices.values()), [C])
    with pytest.raises(UsageError, match=said):
        disk.check_place(devices[name], list(devices.values()), [mask])


def test_a_name_of_the_kernel_is_replaced_by_one_that_outlasts_a_reboot(devices: dict, tmp_path: Path) -> None:
    (links := tmp_path / "dev/disk/by-id").mkdir(parents=True)
    for link in ("scsi-3c", C):
        (links / link).symlink_to("../../sdc")
    assert disk.persistent_name("/dev/sdc", devices["sdc"], tmp_path) == f"/dev/disk/by-id/{C}"
    assert disk.persistent_name("/dev/mapper/mpatha", devices["dm-0"], tmp_path) == "/dev/mapper/mpatha"
    with pytest.raises(UsageError, match="another disk after a reboot"):
        disk.persistent_name("/dev/sdd", devices["sdd"], tmp_path)


def edited(file: Path) -> settings_file.FileEdit:
    return settings_file.edit(file, settings.load(file), WANTED)


@pytest.mark.parametrize(
    "before",
    [settings.listing(), "", '# ours\n[store] # here\nkind = "sqlite"\ncluster = "c"\n[lost]'],
    ids=["installed", "empty", "written"],
)
def test_the_settings_keep_their_comments_and_their_mode(tmp_path: Path, before: str) -> None:
    (file := tmp_path / "enforcer.toml").write_text(before)
    file.chmod(0o600)
    expected = settings.load(file).as_dict()
    for (section, key), value in WANTED.items():
        expected[section][key] = value
    edited(file).write()
    assert settings.load(file).as_dict() == expected and file.stat().st_mode & 0o777 == 0o600
    assert {line for line in before.splitlines() if "#" in line} <= set(file.read_text().splitlines())
    assert edited(file).lines == ()


@pytest.mark.parametrize(
    ("before", "said"),
    [
        ('[store]\nkind = "etcd"\nendpoints = ["http://192.0.2.1:2379"]', r'already has \[store\] kind = "etcd"'),
        ('[store]\nkind = "sanlock"\ndevice = "/dev/disk/by-id/x"\nhost_id = 1', r"already has \[store\] host_id = 1"),
        (f'store.cluster = "{"c" * 49}"', "would be invalid"),
    ],
)
def test_a_setting_that_somebody_chose_is_not_replaced(tmp_path: Path, before: str, said: str) -> None:
    (file := tmp_path / "enforcer.toml").write_text(before)
    with pytest.raises(BadConfiguration, match=said):
        edited(file)


def test_a_missing_program_is_a_failed_command() -> None:
    assert run_command(["/nonexistent"]) == (127, "/nonexistent: No such file or directory")
    assert run_command(["sh", "-c", "echo no >&2; exit 3"]) == (3, "no")


@pytest.mark.parametrize(
    ("files", "said"),
    [
        ({"watchdog0/identity": "iTCO_wdt", "watchdog1/identity": "Software Watchdog"}, ""),
        ({"watchdog0/identity": "Software Watchdog"}, "in the firmware"),
        ({"watchdog0/identity": "Software Watchdog", "watchdog1/identity": "iTCO_wdt"}, "wdmd takes /dev/watchdog1"),
        ({"watchdog0/dev": "", "../../module/softdog/refcnt": ""}, "in the firmware"),
        ({"watchdog0/device/uevent": "", "../../module/softdog/refcnt": ""}, ""),
    ],
    ids=range(5),
)
def test_the_check_warns_if_wdmd_would_take_softdog(tmp_path: Path, files: dict[str, str], said: str) -> None:
    for name, text in {**files, "../../../dev/watchdog0": ""}.items():
        file = (tmp_path / "sys/class/watchdog" / name).resolve()
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"{text}\n")
    warning = PairServices(lambda _: (0, "loaded\n" * 6), tmp_path).check()
    assert said in warning and bool(warning) == bool(said)


@pytest.mark.parametrize("typed", ["/dev/dm-0", f"/dev/disk/by-id/{A}"])
def test_a_multipath_map_gets_the_name_that_none_of_its_paths_has(devices: dict, tmp_path: Path, typed: str) -> None:
    (links := tmp_path / "dev/disk/by-id").mkdir(parents=True)
    for link in ("dm-name-mpatha", "dm-uuid-mpath-36a", A):
        (links / link).symlink_to("../../dm-0")
    assert disk.persistent_name(typed, devices["dm-0"], tmp_path) == "/dev/disk/by-id/dm-uuid-mpath-36a"
