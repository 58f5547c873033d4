# SPDX-License-Identifier: GPL-2.0-or-later
"""Images of what the guests run: made anew when something changed, kept while somebody uses them."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tools.lab.machines import images

HOLDER = """
import pathlib, sys, time
from tools.lab.machines import images
images.hold(pathlib.Path(sys.argv[1]))
print("held", flush=True)
time.sleep(60)
"""


def made_of(top: Path) -> str:
    return images.digest([images.listing(top, ["left/out", "left/file"])])


def test_another_file_content_or_time_makes_another_image(tmp_path: Path) -> None:
    (tmp_path / "left/out").mkdir(parents=True)
    (tmp_path / "a").write_text("1")
    seen = [made_of(tmp_path)]
    (tmp_path / "b").write_text("")
    seen.append(made_of(tmp_path))
    (tmp_path / "a").write_text("22")
    seen.append(made_of(tmp_path))
    os.utime(tmp_path / "a", (1, 1))
    seen.append(made_of(tmp_path))
    assert len(set(seen)) == 4
    (tmp_path / "left/out/c").write_text("of no use to a guest")
    (tmp_path / "left/file").write_text("nor is this")
    assert made_of(tmp_path) == seen[-1]


def test_a_module_that_pytest_compiles_does_not_outdate_the_saved_pairs(tmp_path: Path) -> None:
    (tmp_path / "self_test.py").write_text("")
    before = made_of(tmp_path)
    (tmp_path / "__pycache__").mkdir()
    (tmp_path / "__pycache__/self_test.cpython-311-pytest-9.2.0.pyc").write_text("")
    assert made_of(tmp_path) == before


def test_only_the_newest_images_stay_and_those_in_use(tmp_path: Path) -> None:
    paths = [tmp_path / f"image{number}" for number in range(images.KEPT + 3)]
    for age, path in enumerate(paths):
        path.touch()
        os.utime(path, (10**9 - age, 10**9 - age))
    used = paths[-1]
    with subprocess.Popen([sys.executable, "-c", HOLDER, str(used)], stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None and holder.stdout.readline() == b"held\n"
        images.forget(paths)
        assert sorted(tmp_path.iterdir()) == sorted([*paths[: images.KEPT], used])
        holder.kill()
    images.forget(tmp_path.iterdir())
    assert sorted(tmp_path.iterdir()) == sorted(paths[: images.KEPT])


def test_an_image_that_cannot_be_made_says_why_and_leaves_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ENFORCER_CACHE", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "unshare").write_text("#!/bin/sh\necho 'no room left' >&2\nexit 1\n")
    (tmp_path / "unshare").chmod(0o755)
    with pytest.raises(images.ImageError, match="no room left"):
        images._image("checkout", "0", {"": tmp_path}, ())
    assert not list(tmp_path.glob("images/*.erofs"))
