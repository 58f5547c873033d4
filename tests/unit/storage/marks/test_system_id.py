# SPDX-License-Identifier: GPL-2.0-or-later
"""Which volume groups are this node's own. ``tests/stores/storage/test_lvm_system_id.py`` asks the real LVM."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from lab_marks import PV
from veto_disks import Image

from enforcer.storage.marks import lvm_settings, system_id
from enforcer.storage.marks.local_names import LocalNames
from enforcer.storage.marks.lvm_settings import LvmSettingsError
from enforcer.storage.marks.reader import read_all_marks
from enforcer.storage.marks.system_id import SystemIds

MACHINE = "0123456789abcdef0123456789abcdef"


def learn(root: Path, settings: str, machine: str = MACHINE + "\n", host: str = "ha1") -> SystemIds:
    (root / "etc/lvm").mkdir(parents=True, exist_ok=True)
    (root / "etc/lvm/lvm.conf").write_text(settings)
    (root / "etc/machine-id").write_text(machine)
    return system_id.read_system_ids(root, host)


def source(name: str) -> str:
    return f'global {{ system_id_source = "{name}" }}'


def test_the_id_that_systemd_makes_for_lvm(tmp_path: Path) -> None:
    """``systemd-id128 machine-id -a f64406832c2140e8ac5422d1089aae03`` said so on a machine with this ID."""
    made = learn(tmp_path, source("appmachineid"), "3d1219c7c4c5404aaa1f6d2a48adfda4\n")
    assert made == SystemIds(frozenset({"8904c2aa8c6a4e68973b69d39b56789b"}))


@pytest.mark.parametrize("written", ["machineid", "machine-id", "MachineID"])
def test_the_machine_id_itself(tmp_path: Path, written: str) -> None:
    assert learn(tmp_path, source(written)).ids == {MACHINE}


@pytest.mark.parametrize("written", ["appmachineid", "machineid"])
@pytest.mark.parametrize("machine", ["", "uninitialized\n", "0" * 32 + "\n"])
def test_an_id_that_many_machines_have_is_not_ours(tmp_path: Path, written: str, machine: str) -> None:
    found = learn(tmp_path, source(written), machine)
    assert found.ids == frozenset() and "etc/machine-id holds no" in found.missing


@pytest.mark.parametrize(
    ("settings", "remedy"),
    [
        ("", "set global/system_id_source in lvm.conf"),
        ('system_id_source = "uname"', "set global/system_id_source in lvm.conf"),  # in no section
        ('global { system_id_source = "uuid" }', 'LVM knows no system_id_source "uuid"'),
        ('global { system_id_source = "lvmlocal" }', "set local/system_id in lvmlocal.conf"),
        ('global { system_id_source = "file" }', "set global/system_id_file in lvm.conf"),
        ('global/system_id_source = "file" global/system_id_file = "/etc/lvm/none"', "etc/lvm/none holds no system ID"),
        ('global {\n system_id_source = "uname"\n', "lvm.conf, line 3: LVM cannot read this"),
    ],
)
def test_what_cannot_be_learnt_says_what_to_set(tmp_path: Path, settings: str, remedy: str) -> None:
    found = learn(tmp_path, settings + '\nlocal/extra_system_ids = ["ha2"]' * (not settings.endswith("\n")))
    assert found.ids == frozenset() and remedy in found.missing


def test_localhost_is_no_name_of_one_host(tmp_path: Path) -> None:
    found = learn(tmp_path, source("uname"), host="localhost.localdomain")
    assert found.ids == frozenset() and "give the host another name" in found.missing


def test_a_refusal_says_why_our_own_group_is_not_known_as_ours() -> None:
    disk = Image(PV + bytes(1 << 20))
    (mark,) = read_all_marks(disk, lambda: LocalNames(no_system_id="set global/system_id_source in lvm.conf"))
    assert mark.remedy.endswith("If the group is this node's own: set global/system_id_source in lvm.conf")


@given(st.text() | st.text(alphabet="ab/{}[]=,\"\\'#\n 1-."))
def test_any_settings_are_read_or_refused(text: str) -> None:
    try:
        lvm_settings.parse(text)
    except LvmSettingsError as error:
        assert str(error).startswith("line ")
