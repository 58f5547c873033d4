# SPDX-License-Identifier: GPL-2.0-or-later
"""The Debian package, the wheel and ``make install``, as far as they can be tried without a kernel."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from lab_manual import leads_somewhere, named_in_messages

from tools.lab import debian
from tools.lab.machines.images import CHECKOUT

pytestmark = pytest.mark.timeout(900)
PYTHON = "/usr/bin/python3"


def run(*command: object, cwd: Path = Path("/"), **env: str) -> str:
    done = subprocess.run([*map(str, command)], cwd=cwd, env=os.environ | env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


@pytest.mark.soak
def test_lintian_has_no_error_and_no_warning(tmp_path: Path) -> None:
    package = run(PYTHON, "-m", "tools.packaging", "deb", tmp_path, cwd=CHECKOUT)
    assert run("lintian", "--fail-on", "error,warning", package) == ""
    listed = run("dpkg-deb", "--contents", package)
    for name in ("enforcer/py.typed", "mount-enforcer/chart/Chart.yaml", "mount-enforcer/ansible/site.yml"):
        assert f"/{name}\n" in listed


@pytest.fixture(scope="module")
def sources(tmp_path_factory) -> dict[str, str]:
    """What may follow ``pip install``."""
    place = tmp_path_factory.mktemp("sources")
    subprocess.run(["tar", "-xzC", place], input=debian.packed_checkout(), check=True)
    run("sh", "-ec", "git init -q; git add .; git -c user.name=t -c user.email=t@example.org commit -qm all", cwd=place)
    run(sys.executable, "-m", "hatchling", "build", cwd=place)
    wheel, sdist = (str(next(place.glob(f"dist/*.{end}"))) for end in ("whl", "tar.gz"))
    return {"wheel": wheel, "sdist": sdist, "git": f"git+file://{place}"}


@pytest.mark.parametrize("kind", ["wheel", pytest.param("sdist", marks=pytest.mark.soak), "git"])
def test_pip_installs_the_same_programs_and_setup_puts_the_rest_in_place(sources, kind: str, tmp_path: Path) -> None:
    """tests/vm/operations/test_package.py lets these programs enforce."""
    venv, root = tmp_path / "venv", tmp_path / "root"
    run(PYTHON, "-m", "venv", "--without-pip", venv)
    run(sys.executable, "-m", "pip", "--python", venv / "bin/python", "install", "--no-compile", sources[kind])
    site = next(venv.glob("lib/*/site-packages"))
    for file in CHECKOUT.glob("enforcer/**/*"):
        if file.is_file() and file.suffix != ".pyc":
            assert (site / file.relative_to(CHECKOUT)).read_bytes() == file.read_bytes(), file
    said = run(venv / "bin/enforcer", "setup", "--root", root)
    assert "wrote  /usr/lib/systemd/system/enforcerd.service" in said
    assert f"{venv}/bin/python3" in (root / "usr/lib/enforcer/start").read_text()
    run(root / "usr/sbin/enforcer", "policy", "check", root / "usr/lib/enforcer/policy.d")
    run(root / "usr/sbin/enforcer", "config", "check", root / "etc/enforcer/enforcer.toml")
    run(root / "usr/sbin/fence_enforcer", "-o", "metadata")
    run(venv / "bin/python", "-I", "-c", "import tomlkit")
    manual = venv / "share/doc/mount-enforcer/docs"
    refused = subprocess.run([venv / "bin/enforcer", "setup", "--exempt", "sdb"], capture_output=True, text=True)
    assert f"{manual}/disks.md" in refused.stderr
    program = f"from enforcer.util.manual import *\nfor each in {named_in_messages()}: print(manual_page(*each))"
    named = run(venv / "bin/python", "-I", "-c", program).splitlines()
    assert named and [words for words in named if not leads_somewhere(words, manual)] == []
    for name in ("monitoring/alerts.yml", "monitoring/output.schema.json", "../policy/schema.json"):
        assert (manual / name).is_file()
    assert {each.suffix for each in manual.glob("pictures/*")} == {".html", ".svg"}


def test_the_settings_are_edited_as_well_with_the_oldest_tomlkit_that_the_packages_take(tmp_path: Path) -> None:
    needed = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["project"]["dependencies"]
    (oldest,) = (each.removeprefix("tomlkit>=") for each in needed if each.startswith("tomlkit"))
    assert f"python3-tomlkit (>= {oldest})" in (CHECKOUT / "tools/packaging/debian/control").read_text()
    run(sys.executable, "-m", "pip", "install", "--no-compile", "--target", tmp_path, f"tomlkit=={oldest}")
    tests = "tests/unit/install/test_install_settings_file.py"
    run(sys.executable, "-m", "pytest", tests, cwd=CHECKOUT, PYTHONPATH=str(tmp_path))


def test_mypy_takes_the_types_of_the_client_from_an_installed_wheel(sources, tmp_path: Path) -> None:
    python = tmp_path / "venv/bin/python"
    run(PYTHON, "-m", "venv", "--without-pip", tmp_path / "venv")
    run(sys.executable, "-m", "pip", "--python", python, "install", "--no-compile", "--no-deps", sources["wheel"])
    program = "from enforcer.client import Client\nreveal_type(Client())"
    said = run(sys.executable, "-m", "mypy", "--strict", "--python-executable", python, "-c", program, cwd=tmp_path)
    assert 'Revealed type is "enforcer.client.' in said


def test_without_clang_the_build_says_so_and_shows_no_traceback(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path]
    done = subprocess.run(command, cwd=CHECKOUT, env={"PATH": str(tmp_path)}, capture_output=True, text=True)
    assert done.returncode and done.stderr == "bpf: clang is not installed: apt install clang llvm libbpf-dev\n"


@pytest.fixture(scope="module")
def staged(sources, tmp_path_factory) -> Path:
    root = tmp_path_factory.mktemp("destdir")
    run(
        CHECKOUT / "tools/packaging/install.sh",
        sources["wheel"],
        DESTDIR=str(root),
        PREFIX="/opt/mount-enforcer",
        PYTHON=PYTHON,
    )
    return root


def test_nothing_below_destdir_names_where_it_was_built(staged: Path) -> None:
    assert (staged / "opt/mount-enforcer/bin/enforcerd").exists()
    for path in staged.rglob("*"):
        held = bytes(path.readlink()) if path.is_symlink() else path.read_bytes() if path.is_file() else b""
        assert bytes(staged.parent) not in held, path


def test_make_install_leaves_one_copy_of_the_manual(staged: Path) -> None:
    assert [*staged.rglob("findings.md")] == [staged / "usr/share/doc/mount-enforcer/docs/findings.md"]


def test_a_second_setup_keeps_what_the_administrator_has_written(staged: Path, tmp_path: Path) -> None:
    shutil.copytree(staged / "etc", tmp_path / "etc")
    (tmp_path / "etc/enforcer/enforcer.toml").write_text("# mine\n")
    done = json.loads(run(sys.executable, "-m", "enforcer.cli.main", "setup", "--json", "--root", tmp_path))["done"]
    assert {"did": "kept", "what": "/etc/enforcer/enforcer.toml"} in done
    assert (tmp_path / "etc/enforcer/enforcer.toml").read_text() == "# mine\n"


ASK = {
    "bash": ". bash-completion/completions/enforcer; COMP_WORDS=($LINE); COMP_CWORD=$((${#COMP_WORDS[@]} - 1)); "
    "_enforcer; echo ${COMPREPLY[@]}",
    "zsh": "words=(${=LINE}); CURRENT=$#words; compadd() { shift; print -r -- ${(M)@:#$words[-1]*} }; "
    "fpath=($PWD/zsh/vendor-completions); autoload _enforcer; _enforcer",
    "fish": "function enforcer; end; source fish/vendor_completions.d/enforcer.fish; complete -C $LINE",
}


@pytest.mark.parametrize("shell", ASK)
@pytest.mark.parametrize(
    ("typed", "offered"),
    [("self", "selftest"), ("--debug policy prom", "promote"), ("fence run n1 --was", "--was-off")],
)
def test_shells_complete_verbs_actions_and_options(
    staged: Path, tmp_path: Path, shell: str, typed: str, offered: str
) -> None:
    assert (
        run(shell, "-c", ASK[shell], cwd=staged / "usr/share", LINE=f"enforcer {typed}", HOME=str(tmp_path)) == offered
    )
