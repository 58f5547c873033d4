# SPDX-License-Identifier: GPL-2.0-or-later
"""What a Debian machine of the lab installs its packages from."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tools.lab import debian

CONTROL = """\
Package: example
Version: 1:2.0-1
Architecture: all
Maintainer: Nobody <nobody@example.com>
Description: an example
"""


def said(*command: str | Path) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


@pytest.fixture
def package(tmp_path: Path) -> Path:
    """A .deb as Debian ships it, with files of odd and of even length."""
    tree = tmp_path / "tree"
    (tree / "DEBIAN").mkdir(parents=True)
    (tree / "DEBIAN/control").write_text(CONTROL)
    (tree / "usr/share/example").mkdir(parents=True)
    (tree / "usr/share/example/file").write_text("contents\n" * 1000)
    made = tmp_path / "packages/example_1%3a2.0-1_all.deb"
    made.parent.mkdir()
    said("dpkg-deb", "-Zxz", "--root-owner-group", "--build", tree, made)
    return made


def test_a_package_without_compression_holds_the_same(package: Path, tmp_path: Path) -> None:
    listed, size = said("dpkg-deb", "--contents", package), package.stat().st_size
    package.write_bytes(debian.plain(package.read_bytes()))
    assert said("ar", "t", package).split() == ["debian-binary", "control.tar", "data.tar"]
    assert package.stat().st_size > size
    assert said("dpkg-deb", "--contents", package) == listed
    said("dpkg-deb", "--extract", package, tmp_path / "out")
    assert (tmp_path / "out/usr/share/example/file").read_text() == "contents\n" * 1000


def test_apt_finds_a_package_by_the_index(package: Path, tmp_path: Path) -> None:
    (package.parent / "Packages").write_text(debian.index(package.parent))
    (tmp_path / "sources").write_text(f"deb [trusted=yes] file:{package.parent} ./\n")
    for place in ("state/lists/partial", "cache/archives/partial"):
        (tmp_path / place).mkdir(parents=True)
    (tmp_path / "status").touch()
    options = [
        *(f"-oDir::Etc::SourceList={tmp_path}/sources", "-oDir::Etc::SourceParts=/dev/null"),
        *(f"-oDir::State={tmp_path}/state", f"-oDir::State::status={tmp_path}/status"),
        *(f"-oDir::Cache={tmp_path}/cache", "-oDebug::NoLocking=1", "-oAPT::Sandbox::User="),
    ]
    said("apt-get", *options, "-qq", "update")
    assert "Inst example (1:2.0-1 " in said("apt-get", *options, "-qq", "--simulate", "install", "example")
    assert f"file:{package.parent}" in said("apt-get", *options, "-qq", "--print-uris", "install", "example")


def test_pip_gets_what_building_and_running_need_and_not_what_tests_need() -> None:
    project = """
        [build-system]
        requires = ["builder>=1"]
        [project]
        dependencies = ["needed>=2"]
        [project.optional-dependencies]
        dev = ["tester"]
    """
    wanted = debian.wheels_wanted(project)
    assert {"builder>=1", "needed>=2"} < set(wanted)
    assert "tester" not in wanted
