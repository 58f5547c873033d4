# SPDX-License-Identifier: GPL-2.0-or-later
"""Pins that cannot be taken over. tests/vm/operations/test_upgrade.py has those that can."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from enforcer.kernel import abi, program
from enforcer.kernel.program import TRACING_PROGRAMS, StalePins, load, object_digest, remove_pins
from tools.packaging import bpf


@pytest.fixture
def pins(tmp_path: Path, object_file: Path) -> Path:
    """Directories as the loader makes them, for the object as it is, with plain files for pins."""
    place = tmp_path / "enforcer"
    (place / f"object-{object_digest(object_file)[:32]}").mkdir(parents=True)
    for kind, names in {
        "maps": ("guard",),
        "links": (*TRACING_PROGRAMS, "x"),
        "programs": (*TRACING_PROGRAMS, "x"),
    }.items():
        (place / kind).mkdir()
        for name in names:
            (place / kind / name).touch()
    return place


def stale(object_file: Path, pins: Path) -> StalePins:
    with pytest.raises(StalePins) as caught:
        load(object_file, pins)
    assert caught.value.hint == "end enforcement first: enforcerd --detach"
    return caught.value


def test_a_directory_without_tables_stays_and_is_not_taken_over(object_file: Path, tmp_path: Path) -> None:
    (tmp_path / "enforcer").mkdir()
    assert "only a part" in str(stale(object_file, tmp_path / "enforcer"))
    assert (tmp_path / "enforcer").exists()  # it is the administrator who ends enforcement


def test_what_is_no_pin_cannot_be_opened(object_file: Path, pins: Path) -> None:
    """Plain files where pins should be: the real library refuses, and the remedy is the same."""
    with pytest.raises(program.KernelError) as caught:
        load(object_file, pins)
    assert caught.value.errno in (errno.EACCES, errno.EINVAL, errno.EPERM)
    assert caught.value.hint == "end enforcement first: enforcerd --detach"


def test_remove(pins: Path) -> None:
    assert remove_pins(pins) and not pins.exists() and not remove_pins(pins)


def test_the_packaged_object_is_not_older_than_its_sources() -> None:
    packaged = program.object_path()
    if not packaged.exists():
        pytest.skip("an editable installation has no object until make builds it")
    newest = max(source.stat().st_mtime_ns for source in (bpf.ROOT / "bpf").iterdir())
    assert packaged.stat().st_mtime_ns >= newest, "make build"
    assert abi.mismatches(str(packaged)) == [], "make build"
