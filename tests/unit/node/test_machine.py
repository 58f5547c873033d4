# SPDX-License-Identifier: GPL-2.0-or-later
"""A boot follows an earlier one only if the state directory knows it and the hardware is the same."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.cli.doctor.node_checks import check_machine_identity
from enforcer.model.lease import Holder
from enforcer.node.machine import FILE, MAX_BOOTS, Machine, hardware_identity

UUID, OTHER = "4c4c4544-0051-3010-8057-b5c04f4e3432", "9d1b7c52-33f0-4c5e-9a34-5d0c7e1f2a90"
PLACEHOLDERS = [
    "",
    "00000000-0000-0000-0000-000000000000",
    "FFFFFFFF-FFFF-FFFF-FFFF-FFFFFFFFFFFF",
    "00000000-0000-0000-0000-000000000001",
    "03000200-0400-0500-0006-000700080009",
    "00020003-0004-0005-0006-000700080009",
    "12345678-1234-5678-90ab-cddeefaabbcc",
    "Not Settable",
]


def hardware(place: Path, identity: str, source: str = "sys/class/dmi/id/product_uuid") -> Path:
    (place / source).parent.mkdir(parents=True, exist_ok=True)
    (place / source).write_text(identity + "\n")
    return place


def boot(place: Path, boot_id: str, identity: str, name: str = "node-1") -> Machine:
    machine = Machine(Holder(name, boot_id, "s"), place, hardware(place / "root", identity))
    machine.record_boot()
    return machine


def test_a_machine_proves_its_earlier_boots_and_no_others(tmp_path: Path) -> None:
    assert boot(tmp_path, "b1", UUID).holder.after == ()
    boot(tmp_path, "b2", UUID.upper())
    me = boot(tmp_path, "b3", UUID).holder
    assert me.after == boot(tmp_path, "b3", UUID).holder.after == ("b2", "b1")
    assert not me.follows("b3") and not me.follows("a boot under an older version")


def test_a_clone_proves_nothing_of_its_original_however_often_it_boots(tmp_path: Path) -> None:
    boot(tmp_path / "original", "b1", UUID)
    shutil.copytree(tmp_path / "original", tmp_path / "clone")
    assert boot(tmp_path / "clone", "c1", OTHER).holder.after == ()
    renamed = boot(tmp_path / "clone", "c2", OTHER, "node-9")
    assert renamed.holder.after == ("c1",) and renamed.former_names == {("node-1", "c1")}


@pytest.mark.parametrize("identity", PLACEHOLDERS)
def test_a_placeholder_proves_nothing_and_doctor_says_so(tmp_path: Path, identity: str) -> None:
    boot(tmp_path, "b1", identity)
    again = boot(tmp_path, "b2", identity, "db-1")
    assert again.holder.after == () and not again.former_names
    check = check_machine_identity(tmp_path / "root")
    assert check.ok and check.remedy and "does not free" in check.sentence


def test_a_machine_without_dmi_is_known_by_its_device_tree(tmp_path: Path) -> None:
    assert hardware_identity(tmp_path) == ""
    hardware(tmp_path, "10000000a3c9e14b\0", "sys/firmware/devicetree/base/serial-number")
    assert hardware_identity(tmp_path) == "10000000a3c9e14b" and not check_machine_identity(tmp_path).remedy


def test_a_new_name_in_the_same_boot_needs_no_hardware(tmp_path: Path) -> None:
    boot(tmp_path, "b1", "")
    assert boot(tmp_path, "b1", "", "db-1").former_names == {("node-1", "b1")}


def test_the_file_does_not_grow_for_ever(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.fsync", lambda _: None)
    assert len([boot(tmp_path, f"b{number}", UUID) for number in range(MAX_BOOTS + 3)][-1].holder.after) == MAX_BOOTS


@given(st.binary(max_size=40) | st.sampled_from([b"[]", b'{"boots": 1}', b'{"boots": [1]}', b'{"boots": [{}]}']))
def test_a_damaged_file_proves_nothing_and_is_rewritten(tmp_path_factory: pytest.TempPathFactory, content: bytes):
    place = tmp_path_factory.mktemp("state")
    (place / FILE).write_bytes(content)
    assert boot(place, "b1", UUID).holder.after == ()
    assert boot(place, "b2", UUID).holder.after == ("b1",)
