# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer setup``, ``make install`` and the script that starts the daemons, below a temporary directory."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest
from lab_day import ROOT, enforcer

from enforcer.cli.doctor import node_checks
from enforcer.frontend.control_client import ControlClient
from enforcer.install import layout
from enforcer.install.node import InstallRoot
from enforcer.util.errors import Exit

START = "/usr/lib/enforcer/start"


@pytest.fixture
def nothing_written(monkeypatch: pytest.MonkeyPatch) -> None:
    """For a setup that is meant for this very machine."""
    monkeypatch.setattr(InstallRoot, "put", lambda *_: pytest.fail("it has begun to write"))


def test_the_root_directory_by_name_is_checked_like_the_node(nothing_written, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert "only root may" in enforcer("setup", "--root", "/").err


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory away")
def test_an_environment_in_the_directory_of_a_user_is_refused(
    nothing_written, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after ``sudo python3 -m venv ~/venv``: the user can put another one in its place."""
    (tmp_path / "home/venv").mkdir(parents=True)
    os.chown(tmp_path / "home", 65534, 65534)
    monkeypatch.setattr(sys, "prefix", str(tmp_path / "home/venv"))
    assert f"{tmp_path}/home belongs to a user" in enforcer("setup").err


def test_a_full_disk_is_named_and_keeps_no_draft(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(_fd: int, _mode: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))  # a call on a descriptor knows no name

    monkeypatch.setattr(os, "fchmod", full)
    assert "90-default.toml: No space left" in enforcer("setup", "--root", tmp_path).err
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []


def test_a_second_setup_makes_a_script_executable_again(tmp_path: Path) -> None:
    assert enforcer("setup", "--root", tmp_path).code == Exit.OK
    (agent := tmp_path / "usr/lib/ocf/resource.d/enforcer/lease").chmod(0o644)
    said = enforcer("setup", "--root", tmp_path).out
    assert agent.stat().st_mode & 0o111 and said.count("wrote") == 1


def test_a_daemon_of_which_only_directories_are_left_stays_down(tmp_path: Path) -> None:
    """pip leaves what another Python has compiled. Any other status than 5 would restart the keeper for ever."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path], check=True)
    (next(tmp_path.glob("lib/*/site-packages")) / "enforcer/keeper/__pycache__").mkdir(parents=True)
    script = layout.shipped(tmp_path)[START].text
    done = subprocess.run(["sh", "-c", script, START, "keeper", "0"], capture_output=True, text=True)
    assert done.returncode == Exit.NOT_INSTALLED and done.stderr.endswith("install it again\n")


@pytest.mark.parametrize("prefix", ["/usr", "/usr/", "/", "/usr/local", "opt/here"])
def test_make_install_makes_no_virtual_environment_of_a_shared_directory(tmp_path: Path, prefix: str) -> None:
    """A pyvenv.cfg in /usr would hide Debian's packages from every Python program of the machine."""
    (tmp_path / "usr/local/bin").mkdir(parents=True)
    if prefix == "/usr/local":
        (tmp_path / "usr/local/bin/theirs").touch()
    environment = os.environ | {"DESTDIR": str(tmp_path), "PREFIX": prefix, "PYTHON": "false"}
    done = subprocess.run(
        [ROOT / "tools/packaging/install.sh", "none.whl"], env=environment, capture_output=True, text=True
    )
    assert done.returncode == Exit.USAGE and "PREFIX" in done.stderr


@pytest.mark.parametrize(
    ("early", "masked", "wrong"), [(True, False, True), (True, True, False), (False, False, False)]
)
def test_doctor_sees_a_log_that_is_mounted_after_the_daemon_has_started(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, early: bool, masked: bool, wrong: bool
) -> None:
    """The installation has looked only once, and only at the usual directories. /proc stands for another filesystem."""
    for name, there in (("EARLY", early), ("NOT_EARLY", masked)):
        monkeypatch.setattr(layout, name, str(tmp_path / name))
        if there:
            (tmp_path / name).touch()
    (file := tmp_path / "enforcer.toml").write_text(f'[paths]\nlog_dir = "/proc/log"\npolicy_dirs = ["{tmp_path}/p"]\n')
    found = [each for each in node_checks.check(file, ControlClient(tmp_path / "none")) if each.name == "start order"]
    assert [(each.ok, "/proc/log" in each.sentence) for each in found] == [(False, True)] * wrong


@pytest.mark.parametrize(
    ("store", "told"),
    [
        ('kind = "external"\ncommand = ["{}"]', "{} is not a program"),
        ('kind = "sanlock"\nhost_id = 1\ndevice = "{}/nope"', "{}/nope: No such file or directory"),
    ],
)
def test_doctor_names_a_store_that_is_not_there(tmp_path: Path, store: str, told: str) -> None:
    (file := tmp_path / "enforcer.toml").write_text(f"[store]\n{store.format(tmp_path)}\n")
    (found,) = (
        each for each in node_checks.check(file, ControlClient(tmp_path / "none")) if each.name == "lease store"
    )
    assert (found.ok, found.sentence) == (False, told.format(tmp_path))
