# SPDX-License-Identifier: GPL-2.0-or-later
"""A write that has failed is made up for, but never over a newer file, and never after a removal."""

from __future__ import annotations

import threading
from functools import partial
from pathlib import Path

import pytest
from lab_waiting import wait_for

from enforcer.linux.files import atomic_file, late_writes
from enforcer.linux.files.late_writes import LateWrites


class Disk:
    """Has a file that says "old", and a failed write of "late"."""

    def __init__(self, place: Path) -> None:
        self.file, self.late, self.has_room = place / "file", LateWrites(), False
        self.file.write_text("old")
        self.fail("late")

    def write(self, text: str) -> None:
        atomic_file.write(self.file if self.has_room else self.file / "nowhere", text)

    def fail(self, text: str) -> None:
        with pytest.raises(NotADirectoryError):
            self.late.attempt(self.file, partial(self.write, text))


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Disk:
    monkeypatch.setattr(late_writes, "RETRY_S", 0.01)
    return Disk(tmp_path)


def test_the_last_of_the_failed_writes_is_made_up_for_each_time(disk: Disk) -> None:
    for text in ("later", "much later"):
        disk.has_room = False
        disk.fail(text)
        assert disk.late.retry_pending()
        disk.has_room = True
        wait_for(lambda text=text: disk.file.read_text() == text)
        assert not disk.late.retry_pending()


def test_a_newer_write_that_changes_nothing_ends_the_late_one(disk: Disk) -> None:
    disk.late.attempt(disk.file, lambda: None)
    disk.has_room = True
    assert not disk.late.retry_pending() and disk.file.read_text() == "old"


def test_the_file_of_another_writer_stays(disk: Disk) -> None:
    atomic_file.write(disk.file, "other")
    disk.has_room = True
    assert not disk.late.retry_pending() and disk.file.read_text() == "other"


def test_a_removed_file_does_not_come_back(disk: Disk) -> None:
    disk.file.unlink()
    disk.has_room = True
    assert not disk.late.retry_pending() and not disk.file.exists()


@pytest.mark.parametrize("end", ["room", "no owner"])
def test_the_thread_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: str) -> None:
    monkeypatch.setattr(late_writes, "RETRY_S", 0.01)
    before = set(threading.enumerate())
    disk = Disk(tmp_path)
    (thread,) = set(threading.enumerate()) - before
    if end == "room":
        disk.has_room = True
    else:
        del disk.late
    wait_for(lambda: not thread.is_alive())
