# SPDX-License-Identifier: GPL-2.0-or-later
"""Scenes on a real, small tmpfs. Each runs as a program, in a mount namespace of its own."""

from __future__ import annotations

import contextlib
import itertools
import os
import subprocess
import sys
from pathlib import Path

import pytest

from enforcer.linux.files import atomic_file, disk_space, file_lock, reserve, tmpfs
from enforcer.node import run_files

ALONE = ["unshare", *(["--user", "--map-root-user"] if os.geteuid() else []), "--mount"]
_NUMBERS = itertools.count()


def fill(top: Path, lacking: str) -> None:
    with contextlib.suppress(OSError):
        for number in _NUMBERS:
            (top / f"filler{number}").write_bytes(bytes(4 << 20 if lacking == "pages" else 0))


def reserve_serves(top: Path, lacking: str) -> None:
    reserve.fill(top)
    assert disk_space.predict_space_error(top) is None
    fill(top, lacking)
    assert disk_space.predict_space_error(top) is not None
    for turn in range(2 * reserve.SPARES):  # a replacement uses nothing up, although the filler takes all that is free
        atomic_file.write(top / "file", f"{turn:10000}")
        fill(top, lacking)
    reserve.make_folder(top / "folder")
    atomic_file.write(top / "folder/note", "new")
    reserve.touch(top / "marker")
    with file_lock.locked(top / "lock", 0):
        assert int((top / "file").read_text()) == turn
    with pytest.raises(OSError, match="No space"):
        for number in range(reserve.SPARES):
            atomic_file.write(top / str(number), "new")


def too_large_a_file_leaves_the_reserve(top: Path, lacking: str) -> None:
    reserve.fill(top)
    fill(top, lacking)
    with pytest.raises(OSError, match="No space"):
        atomic_file.write(top / "file", bytes(1 << 20))
    assert [x.stat().st_size for x in (top / reserve.FOLDER).iterdir()] == [reserve.SPARE_BYTES] * reserve.SPARES


def a_link_is_no_reserve(top: Path, lacking: str) -> None:
    (top / "others").mkdir()
    (top / "others/0").write_text("data")
    (top / reserve.FOLDER).symlink_to("others")
    fill(top, lacking)
    with pytest.raises(OSError, match="No space"):
        atomic_file.write(top / "file", "new")
    assert (top / "others/0").read_text() == "data"


def promises_are_withdrawn(top: Path, lacking: str) -> None:
    run_files.write_promises(top, (run_files.Promise("8:0", "sda", ("lun",), ("sda",)),), ("other",))
    fill(top, lacking)
    run_files.withdraw_promises(top)
    assert (top / run_files.PROMISED).exists() and not run_files.read_promises(top) and not run_files.read_resets(top)


def it_is_enlarged(top: Path, lacking: str) -> None:
    (top / "folder").mkdir()
    assert not tmpfs.ensure_free_space(top, 1 << 19, 100)
    fill(top, lacking)
    assert not tmpfs.ensure_free_space(top / "folder", 1 << 19, 100)
    assert (
        tmpfs.ensure_free_space(top, 1 << 19, 100).partition("=")[0]
        == {"pages": "size", "inodes": "nr_inodes"}[lacking]
    )
    assert disk_space.probe_space(top) is None and disk_space.predict_space_error(top) is None
    assert os.statvfs(top).f_flag & os.ST_NOSUID


if __name__ == "__main__":
    scene, where, how = sys.argv[1:]
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m,nr_inodes=200,nosuid", "small", where], check=True)
    globals()[scene](Path(where), how)
