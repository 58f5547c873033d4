# SPDX-License-Identifier: GPL-2.0-or-later
"""A file is replaced in one step, and no failure leaves a draft."""

from __future__ import annotations

import errno
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from enforcer.linux.files import atomic_file, file_lock


def test_a_reader_keeps_the_old_content_and_the_next_one_gets_the_new(tmp_path: Path) -> None:
    file = tmp_path / ("n" * 255)
    atomic_file.write(file, "old")
    with file.open() as reader:
        atomic_file.write(file, os.fsdecode(b"caf\xe9"))
        assert reader.read() == "old"
    assert file.read_bytes() == b"caf\xe9" and list(tmp_path.iterdir()) == [file]


@pytest.mark.parametrize(("mode", "found"), [(None, 0o640), (0o644, 0o644), (0o600, 0o600)])
def test_the_umask_decides_only_without_a_mode(tmp_path: Path, mode: int | None, found: int) -> None:
    before = os.umask(0o027)
    try:
        atomic_file.write(tmp_path / "file", "", mode=mode)
    finally:
        os.umask(before)
    assert stat.S_IMODE((tmp_path / "file").stat().st_mode) == found


@pytest.mark.parametrize("call", ["fchown", "fchmod", "fsync", "replace"])
def test_a_failure_leaves_the_old_file_alone_and_names_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    (file := tmp_path / "file").write_text("old")
    monkeypatch.setattr(os, call, full)
    with pytest.raises(OSError, match="No space") as failed:
        atomic_file.write(file, "new", mode=0o600, owner=(os.getuid(), os.getgid()), durable=True)
    assert failed.value.filename == str(file)
    assert file.read_text() == "old" and list(tmp_path.iterdir()) == [file]


def test_the_content_is_synced_before_the_rename_and_the_directory_after_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "file"
    synced: list[tuple[object, bool]] = []

    def note(fd: int) -> None:
        found = os.fstat(fd)
        synced.append(("directory" if stat.S_ISDIR(found.st_mode) else found.st_size, file.exists()))

    monkeypatch.setattr(os, "fsync", note)
    atomic_file.write(tmp_path / "not-durable", "new")
    atomic_file.write(file, "new", durable=True)
    assert synced == [(3, False), ("directory", True)]


def test_the_first_creator_wins(tmp_path: Path) -> None:
    for content in ("first", "second"):
        atomic_file.create(tmp_path / "file", content)
    assert [file.read_text() for file in tmp_path.iterdir()] == ["first"]


def test_a_lock_has_one_holder_and_no_other_user_can_open_it(tmp_path: Path) -> None:
    lock = tmp_path / "lock"
    with file_lock.locked(lock, 0), pytest.raises(TimeoutError), file_lock.locked(lock, 0.02):
        pytest.fail("the lock has two holders")
    with file_lock.locked(lock, 0):
        assert stat.S_IMODE(lock.stat().st_mode) == 0o600


def test_the_draft_of_a_killed_writer_is_swept_when_it_is_old(tmp_path: Path) -> None:
    killed = "import os, sys, pathlib; from enforcer.linux.files import atomic_file; os.fsync = os._exit; "
    killed += "atomic_file.write(pathlib.Path(sys.argv[1]), 'x', durable=True)"
    subprocess.run([sys.executable, "-c", killed, tmp_path / "state.json"], check=False)
    (draft,) = tmp_path.iterdir()
    atomic_file.remove_stale_drafts(tmp_path)
    assert draft.exists()
    others = {tmp_path / "state.json", tmp_path / ".hidden.json"}
    for file in (draft, *others):
        file.touch()
        os.utime(file, (0, 0))
    atomic_file.remove_stale_drafts(tmp_path)
    assert set(tmp_path.iterdir()) == others
