# SPDX-License-Identifier: GPL-2.0-or-later
"""An upgrade replaces the generator's early copy, whose files lay elsewhere in 0.6.0."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path

import pytest
from lab_day import enforcer

from enforcer.chart import places, system_files
from enforcer.install import layout
from enforcer.install.layout import File
from enforcer.install.node import InstallRoot
from enforcer.linux.files import atomic_file
from enforcer.util.errors import Exit

OLD_COPY = ("install/generator.py", "install/drop_ins.py", "install/ungated.py", "_next_boot/tables.py")
OLD_FILES = {
    **{f"/usr/lib/enforcer/early/enforcer/{name}": File("# 0.6.0\n") for name in OLD_COPY},
    layout.GENERATOR: File('#!/bin/sh\nexec python3 "${0%/*}/../../enforcer/early/enforcer/install/generator.py"\n'),
}


def by_pip(top: Path) -> None:
    assert enforcer("setup", "--root", top).code == Exit.OK


def by_chart(top: Path) -> None:
    root = InstallRoot(top)
    root.at(places.HOME).mkdir(parents=True, exist_ok=True)
    system_files.put(root, system_files.wanted(root, lambda _path: set()))


each_installer = pytest.mark.parametrize(("install", "base"), [(by_pip, "usr/lib"), (by_chart, "etc")])


def install_0_6(install: Callable[[Path], None], top: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(layout, "shipped", lambda _prefix: OLD_FILES)
        patch.setattr(InstallRoot, "configure", lambda *_: None)
        install(top)


def listing(directory: Path) -> set[Path]:
    return {path.relative_to(directory) for path in directory.rglob("*")}


def called_copy(base: Path) -> dict[Path, bytes]:
    """Return the files of the copy whose program the generator calls, without those of the other copy."""
    script = (base / "systemd/system-generators/enforcer-fstab-generator").read_text()
    is_old = re.search(r"/early/enforcer/(\S+\.py)", script)[1] in OLD_COPY
    copy = base / "enforcer/early/enforcer"
    names = (path.relative_to(copy) for path in copy.rglob("*.py"))
    return {name: (copy / name).read_bytes() for name in names if (str(name) in OLD_COPY) == is_old}


@each_installer
def test_an_upgrade_leaves_nothing_of_the_old_copy(install, base: str, tmp_path: Path) -> None:
    install_0_6(install, tmp_path / "upgraded")
    for name in ("upgraded", "new"):
        install(tmp_path / name)
    assert listing(tmp_path / "upgraded" / base / "enforcer") == listing(tmp_path / "new" / base / "enforcer")


@each_installer
def test_the_generator_finds_a_whole_copy_at_each_step_of_an_upgrade(
    install, base: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node may reset at any of them."""
    install_0_6(install, tmp_path)
    old, steps = called_copy(tmp_path / base), []

    def observed(change: Callable[..., None]) -> Callable[..., None]:
        def call(*arguments: object, **options: object) -> None:
            steps.append(called_copy(tmp_path / base))
            change(*arguments, **options)

        return call

    monkeypatch.setattr(atomic_file, "write", observed(atomic_file.write))
    monkeypatch.setattr(os, "unlink", observed(os.unlink))
    install(tmp_path)
    new = called_copy(tmp_path / base)
    assert Path("boot/generator/generator.py") in new and len(old) == len(OLD_COPY)
    assert old in steps and new in steps and all(step in (old, new) for step in steps)


def test_a_package_deletes_the_copy_that_pip_has_left(tmp_path: Path) -> None:
    """dpkg and rpm delete only the files that they have installed."""
    install_0_6(by_pip, tmp_path)
    root = InstallRoot(tmp_path)
    root.put(layout.shipped(Path("/usr")))
    root.configure(Path("/usr"))
    assert {path.name for path in root.at(layout.EARLY_COPY).iterdir()} == {"boot", "linux"}
