# SPDX-License-Identifier: GPL-2.0-or-later
"""No name of a mount, a process or a cgroup breaks or misleads the code that reads it."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from lab_groups import make_group

from enforcer.cli.commands import drain, mount
from enforcer.daemon.requests import callers
from enforcer.linux.files.fs_shutdown import reachable_mounts
from enforcer.node import cgroups
from enforcer.storage import mounts
from enforcer.umount.protected_units import caller_owners

NAMES = pytest.mark.parametrize("name", [b"caf\xe9", b"a\rb", b"a\vb", b"a\x1cb", b"a\xc2\x85b", b"a\xe2\x80\xa8b"])


def put(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


@NAMES
def test_drain_unmounts_the_mount_point_of_that_name(tmp_path: Path, name: bytes) -> None:
    put(tmp_path / "proc/swaps", b"Filename\n/%s file 1 0 -2\n" % name)
    put(tmp_path / "proc/self/mountinfo", b"30 1 8:16 / /%s rw - ext4 /dev/sdb rw\n" % name)
    found = drain.unmount_commands({"devices": [{"dev": "8:16", "state": "live"}]}, tmp_path)
    assert [os.fsencode(command[-1]) for command in found] == [b"/" + name]
    assert mounts.swaps(tmp_path) == (b"/" + name,)


@NAMES
def test_the_revoker_reaches_the_mount_point_of_that_name(tmp_path: Path, name: bytes) -> None:
    put(tmp_path / "proc/1/mountinfo", b"30 1 8:16 / /%s rw - ext4 /dev/sdb rw\n" % name)
    put(tmp_path / "proc/1/ns/mnt", b"")
    (tmp_path / "proc/1/root").symlink_to("/")
    assert list(reachable_mounts(["8:16"], tmp_path)) == [("8:16", f"{tmp_path}/proc/1/root/{os.fsdecode(name)}")]


@NAMES
def test_a_command_gets_its_group_below_a_real_group_of_that_name(name: bytes) -> None:
    top = make_group()
    try:
        (parent := top / os.fsdecode(name)).mkdir()
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, preexec_fn=lambda: cgroups.enter(parent)) as caller:
            assert cgroups.create_group(caller.pid).parent == parent
    finally:
        cgroups.remove(top)


@pytest.mark.parametrize("name", [b"caf\xe9", b"\rCapEff:ffffff"])
@pytest.mark.parametrize(("held", "may"), [(b"0000000000000000", False), (b"0000000000200000", True)])
def test_the_name_of_a_process_decides_nothing_about_its_right_to_mount(
    tmp_path: Path, name: bytes, held: bytes, may: bool
) -> None:
    put(tmp_path / "7/status", b"Name:\t%s\nCapEff:\t%s\n" % (name, held))
    (tmp_path / "7/ns").symlink_to("/proc/self/ns")
    assert callers.may_mount(7, tmp_path) is may


def test_the_name_of_a_process_hides_none_of_its_ancestors(tmp_path: Path) -> None:
    for pid, parent in ((7, 5), (5, 0)):
        put(tmp_path / f"{pid}/status", b"Name:\t\rPPid: 0\nPPid:\t%d\n" % parent)
        put(tmp_path / f"{pid}/comm", b"\rPPid: 0\n")
        put(tmp_path / f"{pid}/cgroup", b"0::/system.slice/unit-%d.service\n" % pid)
    assert len(caller_owners(tmp_path, "7")) == 2


def test_mount_finds_a_latin_1_mount_point_in_fstab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    put(tmp_path / "fstab", b"/dev/sdb /caf\xe9 ext4 defaults\n")
    monkeypatch.setenv("LIBMOUNT_FSTAB", str(tmp_path / "fstab"))
    assert os.fsencode(mount._resolve_arguments(["/dev/sdb"], "").target) == b"/caf\xe9"


@pytest.mark.parametrize(("written", "known"), [("xfs", "xfs"), ("auto", ""), ("ext4,xfs", "")])
def test_mount_takes_a_type_from_fstab_only_if_it_is_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written: str, known: str
) -> None:
    put(tmp_path / "fstab", f"/dev/sdb /srv/db/ {written}\n".encode())
    monkeypatch.setenv("LIBMOUNT_FSTAB", str(tmp_path / "fstab"))
    assert mount._resolve_arguments(["/srv/db"], "") == ("/dev/sdb", "/srv/db", known)
