# SPDX-License-Identifier: GPL-2.0-or-later
"""Today's daemon can take over the kernel tables of releases with its ABI. Their source is kept for upgrade tests."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from released_tables import layout, tables
from released_versions import V0_3, V0_4, V0_5, V0_6, Version, still

from enforcer.kernel import abi, upgrade
from tools.packaging import bpf

_COPIED = ("uses", "ledger")  # an upgrade copies the counts from these tables
THEIR_STRUCTS = "config deadline guard self event missing stats super close param params use ledger reader"
_ABIS = ((V0_3, 14), (V0_4, 14), (V0_5, 14), (V0_6, 14))
_each_build = pytest.mark.parametrize("version", [version for version, _ in _ABIS], ids=str)


@pytest.fixture
def source(version: Version, tmp_path: Path) -> Path:
    """The source of that build. It takes several archives, because a tracked file may have 512 KiB."""
    for archive in version.place.glob("source-*.tar.xz"):
        subprocess.run(["tar", "-xf", archive, "-C", tmp_path], check=True)
    return tmp_path


@pytest.mark.parametrize(("version", "number"), _ABIS, ids=str)
def test_the_released_tables_are_understood(version: Version, number: int) -> None:
    before = version.load("tables.json")
    assert upgrade.OLDEST_ABI <= before["abi"] == number <= abi.ABI
    assert set(before["shared"]) <= set(upgrade.SHARED_TABLES)


@_each_build
def test_what_both_gates_share_has_the_layout_that_it_had(version: Version) -> None:
    """A new ABI may change the other structs. Under the old number, nothing may change."""
    now = layout()
    before = version.load("tables.json")
    names = THEIR_STRUCTS.split()
    shared = {name: before["structs"][name] for name in (f"enf_{each}" for each in names)}
    assert still(now["structs"], shared) == shared
    assert before["numbers"].items() <= now["numbers"].items()
    assert now["names"] == before["names"]
    if before["abi"] == abi.ABI:
        assert still(now["structs"], before["structs"]) == before["structs"]


@pytest.mark.thorough
def test_the_shared_tables_are_of_the_kind_and_size_that_they_were(tmp_path: Path) -> None:
    bpf.compile_object(tmp_path / "object.o")
    now = tables(tmp_path / "object.o")
    for before in (version.load("tables.json") for version, _ in _ABIS):
        for name in (*before["shared"], *_COPIED):
            # A table that is taken over keeps its number of entries, so a new version may want another.
            assert {**now[name], "max_entries": 0} == {**before["tables"][name], "max_entries": 0}, name


@pytest.mark.thorough
@_each_build
def test_the_programs_of_the_released_source_start(version: Version, source: Path) -> None:
    programs = ", ".join(f"enforcer.{name}.main" for name in ("cli", "daemon", "keeper", "revoker"))
    code = f"import {programs}; print(enforcer.__version__, enforcer.__file__)"
    said = subprocess.check_output([sys.executable, "-c", code], cwd=source, text=True)
    assert said.split() == [version.program.VERSION, str(source / "enforcer/__init__.py")]


@pytest.mark.thorough
@pytest.mark.parametrize("version", [_ABIS[-1][0]], ids=str)
def test_the_newest_released_source_compiles_to_its_tables(version: Version, source: Path) -> None:
    """Each build takes seconds. Older archives never change, and the tests of upgrades in machines compile them."""
    bpf.compile_object(source / "object.o", source)
    assert tables(source / "object.o") == version.load("tables.json")["tables"]
