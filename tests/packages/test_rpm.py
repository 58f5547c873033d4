# SPDX-License-Identifier: GPL-2.0-or-later
"""The RPM with the real rpm, in scratch roots. Stand-ins provide what the spec files of RHEL and SLES provide."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tools.lab.machines.images import CHECKOUT

pytestmark = pytest.mark.timeout(900)
HOME = "usr/lib/mount-enforcer"
MODULES = f"{HOME}/lib/python3/site-packages"
VERSION = f"3.{sys.version_info.minor}"
BASE = "/bin/sh, findutils, grep, sed, systemd, util-linux"
LIBBPF = "libbpf.so.1()(64bit)"


def run(*command: object, **how: object) -> str:
    done = subprocess.run([*map(str, command)], capture_output=True, text=True, **how)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


@pytest.fixture(scope="module")
def package(tmp_path_factory) -> str:
    """Built with a PATH that has neither dpkg nor apt."""
    place, programs = tmp_path_factory.mktemp("rpm"), tmp_path_factory.mktemp("bin")
    for program in Path("/usr/bin").iterdir():
        if not program.name.startswith(("dpkg", "apt")):
            (programs / program.name).symlink_to(program)
    how = {"cwd": CHECKOUT, "env": os.environ | {"PATH": str(programs)}}
    run("make", "-s", "packages-rpm", **how)
    return run("/usr/bin/python3", "-m", "tools.packaging", "rpm", place, **how)


def rpm(root: Path, *words: object) -> list[str]:
    debian = ["--force-debian"] if "-i" in words else []  # Debian's rpm installs nothing without it
    return ["rpm", "--root", str(root), "--dbpath", "/rpmdb", *debian, *map(str, words)]


def scriptlet(package: str, root: Path, name: str, *arguments: str) -> None:
    """Run it on the scratch root, without the steps that would change this machine."""
    text = run(*rpm(root, "-qp", "--qf", f"%{{{name}}}", package)).replace(f"/{HOME}", str(root / HOME))
    lines = [line for line in text.splitlines() if "-m enforcer." not in line]
    run("sh", "-ec", "\n".join(lines), name, *arguments)


@pytest.mark.parametrize(
    ("provided", "lacking"),
    [
        pytest.param(f"{LIBBPF}, python3 = 3.9.21, python3.11", None, id="RHEL 9 with 3.11"),
        pytest.param(f"{LIBBPF}, python3 = 3.9.21, python3.12", None, id="RHEL 9 with 3.12"),
        pytest.param(f"{LIBBPF}, python3 = 3.12.9, python3.12", None, id="RHEL 10"),
        pytest.param(f"{LIBBPF}, python313, python313-base", None, id="SLES 16"),
        pytest.param(f"{LIBBPF}, python3 = 3.15.0", None, id="a later system"),
        pytest.param(f"{LIBBPF}, python3 = 3.9.21", "python3 >= 3.11", id="RHEL 9 as it comes"),
        pytest.param(f"{LIBBPF}, python313, python311-base", "python311 if", id="a Python without sqlite3"),
        pytest.param("libbpf.so.0()(64bit), python3.12", LIBBPF, id="an old libbpf"),
    ],
)
def test_it_needs_only_python_and_libbpf(package: str, tmp_path: Path, provided: str, lacking: str | None) -> None:
    spec, root = tmp_path / "system.spec", tmp_path / "root"
    head = "Name: system\nVersion: 1\nRelease: 1\nSummary: A stand-in\nLicense: none\n"
    spec.write_text(f"{head}Provides: {BASE}, {provided}\n%description\n%files\n")
    run("rpmbuild", "--quiet", "-bb", f"--define=_topdir {tmp_path}", f"--define=_dbpath {tmp_path}", spec)
    command = rpm(root, "-i", "--test", *tmp_path.glob("RPMS/*/*.rpm"), package)
    done = subprocess.run(command, capture_output=True, text=True)
    needed = [line for line in done.stderr.splitlines() if "is needed by" in line]
    assert [lacking in line for line in needed] == [True] if lacking else done.returncode == 0, done.stderr


@pytest.fixture
def root(package: str, tmp_path: Path) -> Path:
    """The files of the package, on a system whose python3 is too old."""
    run(*rpm(tmp_path, "-i", "--nodeps", "--noscripts", package))
    (tmp_path / "usr/bin").mkdir()
    for old in ("python3", "python3.9"):
        (tmp_path / "usr/bin" / old).symlink_to(shutil.which("false"))
    (tmp_path / f"usr/bin/python{VERSION}").symlink_to(Path(sys.executable).resolve())
    return tmp_path


def test_the_programs_run_with_the_carried_libraries(root: Path) -> None:
    python = root / HOME / "bin/python3"
    assert (root / "usr/sbin/enforcer").read_text().startswith(f"#!/{HOME}/bin/python3 -I\n")
    assert f"=/{HOME}/bin/python3\n" in (root / "usr/lib/enforcer/start").read_text()
    assert run(python, "-I", root / "usr/sbin/enforcer", "policy", "check", root / "usr/lib/enforcer/policy.d")
    modules = "enforcer.daemon.main, rich.markdown, elftools.elf.elffile, markdown_it, mdurl, pygments, tomlkit, yaml"
    for file in run(python, "-I", "-c", f"import {modules}\nfor m in {modules}: print(m.__file__)").split():
        assert Path(file).resolve().is_relative_to(root / MODULES)
    assert (root / MODULES / "enforcer/kernel/enforcer.bpf.o").exists()
    assert (root / "usr/lib/enforcer/mount-enforcer.yaml").exists()


def test_each_carried_library_is_declared_and_has_its_licence(package: str, root: Path) -> None:
    provided, libraries = run(*rpm(root, "-qp", "--provides", package)), list((root / MODULES).glob("*.dist-info"))
    assert len(libraries) == provided.count("bundled(") > 0
    for library in libraries:
        name, version = library.stem.lower().split("-")
        assert f"bundled(python3dist({name.replace('_', '-')})) = {version}" in provided
        assert any(library.rglob("LICENSE*")), library


def test_it_holds_no_bytecode_and_nothing_of_the_builder(root: Path) -> None:
    files = [file for file in (root / HOME).rglob("*") if file.is_file() and not file.is_symlink()]
    assert not [file for file in files if file.suffix in (".pyc", ".so") or b"/pip/bin/python" in file.read_bytes()]


def test_the_systems_own_python_is_preferred_and_else_the_oldest(root: Path) -> None:
    python, programs = root / HOME / "bin/python3", root / "usr/bin"
    (programs / "python3.20").write_text("#!/bin/sh\necho Python 3.20\n")
    (programs / "python3.20").chmod(0o755)
    assert run(python, "-V").startswith(f"Python {VERSION}.")
    (programs / "python3").unlink()
    (programs / "python3").symlink_to("python3.20")
    assert run(python, "-V") == "Python 3.20"
    shutil.rmtree(programs)
    done = subprocess.run([python, "-V"], capture_output=True, text=True)
    assert done.returncode == 5 and "no Python 3.11 or newer" in done.stderr


def test_no_bytecode_outlives_an_upgrade_or_the_removal(package: str, root: Path) -> None:
    earlier = root / MODULES / "enforcer/gone/__pycache__"
    earlier.mkdir(parents=True)
    (earlier / "module.cpython-311.pyc").touch()
    scriptlet(package, root, "POSTTRANS")
    assert not earlier.parent.exists() and any((root / MODULES).glob("enforcer/cli/__pycache__/main.*.pyc"))
    scriptlet(package, root, "PREUN", "0")
    run(*rpm(root, "-e", "--noscripts", "mount-enforcer"))
    assert not (root / HOME).exists()


@pytest.mark.parametrize(("failing", "status"), [("reboot-notice", 0), ("configure", 1)])
def test_it_reports_a_needed_reboot_after_a_good_setup(package: str, root: Path, failing: str, status: int) -> None:
    python = root / HOME / "bin/python3"
    python.write_text(f'#!/bin/sh\necho "$4"\n[ "$4" != {failing} ]\n')
    text = run(*rpm(root, "-qp", "--qf", "%{POSTTRANS}", package)).replace(f"/{HOME}", str(root / HOME))
    done = subprocess.run(["sh", "-c", text], capture_output=True, text=True)
    assert (done.returncode, done.stdout.split()[-1]) == (status, failing)
