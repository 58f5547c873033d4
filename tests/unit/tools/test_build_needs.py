# SPDX-License-Identifier: GPL-2.0-or-later
"""The build on systems without dpkg, and where python3 is too old."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tools.packaging import bpf, needs


def system(place: Path, *programs: str) -> Path:
    """A directory for PATH with these programs, which all fail."""
    for name in programs:
        (place / name).symlink_to(shutil.which("false"))
    return place


def make(place: Path, *words: str) -> subprocess.CompletedProcess[str]:
    command = [shutil.which("make"), "-s", *words]
    return subprocess.run(command, cwd=bpf.ROOT, env={"PATH": str(place)}, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("manager", "remedy"),
    [
        ("dnf", "CRB); run: dnf install clang libbpf-devel kernel-headers rpm-build"),
        ("zypper", "run: zypper install clang libbpf-devel linux-glibc-devel rpm-build"),
        ("pacman", "clang, bpf/bpf_helpers.h, linux/bpf.h, rpmbuild; install the packages that hold them"),
    ],
)
def test_everything_missing_is_named_as_the_system_names_it(tmp_path: Path, monkeypatch, manager, remedy) -> None:
    monkeypatch.setenv("PATH", str(system(tmp_path, manager)))
    assert needs.complaint(["rpm", "build"], [tmp_path]).endswith(remedy)


def test_make_rpm_names_only_what_is_missing(tmp_path: Path) -> None:
    done = make(system(tmp_path, "dnf", "clang"), "rpm")
    assert done.returncode and "packages: not installed: rpmbuild; run: dnf install rpm-build\n" in done.stderr


def test_the_lab_still_needs_debian() -> None:
    assert "need Debian" in needs.complaint(["build", "story"])


def test_make_takes_the_python_beside_one_that_is_too_old(tmp_path: Path) -> None:
    pythons = f"PYTHONS={system(tmp_path, 'python3', 'clang')}/python3 {sys.executable}"
    assert make(tmp_path, "packages-build", pythons).returncode == 0
    assert f"PYTHON='{sys.executable}'" in make(tmp_path, "--dry-run", "install", pythons).stdout


@pytest.mark.parametrize(("manager", "remedy"), [("dnf", "python3.12"), ("zypper", "python313")])
@pytest.mark.parametrize("target", ["build", "rpm", "unit"])
def test_without_a_new_python_make_names_its_package(tmp_path: Path, manager: str, remedy: str, target: str) -> None:
    done = make(system(tmp_path, "python3", manager), target, f"PYTHONS={tmp_path}/python3")
    assert done.returncode and "python3 is not Python 3.11 or newer" in done.stderr
    assert f"run: {manager} install {remedy}" in done.stderr


def test_without_clang_the_compiler_step_names_this_systems_packages(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("PATH", str(system(tmp_path, "dnf")))
    with pytest.raises(bpf.CompileError, match=r"dnf install clang llvm libbpf-devel$"):
        bpf.compile_object(tmp_path / "object")


def test_the_unit_tests_get_an_environment_for_each_named_python(tmp_path: Path) -> None:
    def interpreter(*words: str) -> str:
        return make(Path("/usr/bin"), "--dry-run", "unit", *words).stdout.rpartition("exec ")[2].split()[0]

    system(tmp_path, "one", "two")
    assert interpreter() == ".venv/bin/python"
    assert len({interpreter(), interpreter(f"PYTHON={tmp_path}/one"), interpreter(f"PYTHON={tmp_path}/two")}) == 3
