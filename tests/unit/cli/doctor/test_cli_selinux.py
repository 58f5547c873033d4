# SPDX-License-Identifier: GPL-2.0-or-later
"""``doctor`` says whether the upcall mount has its SELinux label, and says nothing on a machine without a policy."""

from __future__ import annotations

from pathlib import Path

import pytest

from enforcer.cli.doctor import node_checks
from enforcer.frontend.control_client import ControlClient
from enforcer.linux import selinux

KERNEL = "system_u:system_r:kernel_t:s0\0"
LIB = "system_u:object_r:lib_t:s0"
FUSE = "fscontext=system_u:object_r:fusefs_t:s0"


@pytest.fixture(autouse=True)
def fs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(selinux, "FS", tmp_path / "selinux")
    return selinux.FS


def load(fs: Path, *, kernel: str = KERNEL, enforce: str = "1", mls: str = "1") -> None:
    (fs / "initial_contexts").mkdir(parents=True, exist_ok=True)
    for name, text in (("initial_contexts/kernel", kernel), ("enforce", enforce), ("mls", mls)):
        (fs / name).write_text(text)


def found(tmp_path: Path, options: str, place: str = "upcall/served") -> tuple[bool, str, str] | None:
    mounts = tmp_path / "mountinfo"
    mounts.write_text(f"40 25 0:51 / /run/enforcer/{place} rw,nosuid,nodev - fuse enforcer rw,{options}\n")
    return node_checks.selinux_finding(Path("/run/enforcer"), mounts)


def test_doctor_names_selinux_only_where_a_policy_is_loaded(fs: Path, tmp_path: Path) -> None:
    (file := tmp_path / "enforcer.toml").write_text(
        f'[paths]\nrun_dir = "{tmp_path}"\npolicy_dirs = ["{tmp_path}/p"]\n'
    )

    def said() -> list[tuple[bool, str]]:
        checks = node_checks.check(file, ControlClient(tmp_path / "none"))
        return [(each.ok, each.sentence) for each in checks if "SELinux" in each.name]

    assert said() == []
    load(fs, kernel="kernel\0", enforce="0", mls="0")
    assert said() == []
    load(fs)
    assert said() == [(True, "SELinux is enforcing; enforcerd labels its upcall mount when it starts")]


@pytest.mark.parametrize(("mls", "context"), [("1", LIB), ("0", "system_u:object_r:lib_t")])
def test_a_context_has_a_level_only_if_the_policy_has_levels(fs: Path, mls: str, context: str) -> None:
    load(fs, mls=mls)
    policy = selinux.loaded_policy()
    assert policy is not None and policy.file_context("lib_t") == context


@pytest.mark.parametrize("options", [f"context={LIB},user_id=0", f"{FUSE},context={LIB}"])
def test_the_label_of_the_files_is_shown(fs: Path, tmp_path: Path, options: str) -> None:
    load(fs)
    assert found(tmp_path, options) == (True, f"SELinux is enforcing, and the upcall mount is {LIB}", "")


@pytest.mark.parametrize("place", ["upcall/served", "upcall"])
@pytest.mark.parametrize(("enforce", "ok"), [("1", False), ("0", True)])
def test_a_missing_label_is_wrong_when_enforcing_and_a_warning_when_permissive(
    fs: Path, tmp_path: Path, place: str, enforce: str, ok: bool
) -> None:
    load(fs, enforce=enforce)
    told = found(tmp_path, f"{FUSE},user_id=0", place)
    assert told is not None and told[0] is ok and "has no label" in told[1] and "restart enforcerd" in told[2]
