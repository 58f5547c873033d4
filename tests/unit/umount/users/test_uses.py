# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer uses`` on this machine's kernel, with mounts and processes that were made for it."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import lab_dead_server
import lab_uses
import pytest

pytestmark = [pytest.mark.thorough, pytest.mark.skipif(not lab_uses.possible(), reason="only root may mount")]
WAYS = ("writes", "reads", "directory", "root", "maps", "binds", "elsewhere", "detached", "program")


@pytest.fixture(scope="module")
def each_way(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return lab_uses.play("each_way", tmp_path_factory.mktemp("each"))


@pytest.fixture(scope="module")
def stacked(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return lab_uses.play("stacked", tmp_path_factory.mktemp("stacked"))


def pids(answer: dict[str, Any]) -> set[int]:
    return {pid for owner in answer["owners"] for pid in owner["pids"]}


@pytest.mark.parametrize("way", WAYS)
def test_each_kind_of_use_of_a_filesystem_is_found(each_way: dict[str, Any], way: str) -> None:
    assert each_way["pids"][way] in pids(each_way["json"])


def test_a_bystander_is_not_named(each_way: dict[str, Any]) -> None:
    assert pids(each_way["json"]) == {each_way["pids"][way] for way in WAYS}


@pytest.mark.parametrize("tool", ["fuser", "lsof"])
def test_nothing_is_missing_that_others_find(each_way: dict[str, Any], tool: str) -> None:
    theirs = {int(pid) for pid in each_way[tool]}
    assert theirs
    assert theirs <= pids(each_way["json"])


def test_an_owner_is_described_with_what_it_does(each_way: dict[str, Any]) -> None:
    assert "  program writes: 1 process, 1 file open for writing\n" in each_way["text"]
    assert "  program binds: 1 process, 1 bound socket\n" in each_way["text"]
    assert "  program maps: 1 process, 1 mapped file\n" in each_way["text"]


def test_what_is_mounted_below_and_in_other_namespaces_is_found(each_way: dict[str, Any]) -> None:
    assert [Path(mount["path"]).name for mount in each_way["json"]["below"]] == ["wal"]
    assert [mount["namespace_of"] for mount in each_way["json"]["mounts"]] == [None, "program elsewhere"]


def test_a_mount_namespace_into_which_nobody_sees_is_reported(each_way: dict[str, Any]) -> None:
    (said,) = each_way["json"]["unseen"]
    assert said.endswith("/kept keeps has no process: nobody sees its mounts")
    assert not each_way["json"]["complete"]


def test_a_slash_a_link_and_a_path_below_mean_the_same_filesystem(each_way: dict[str, Any]) -> None:
    assert each_way["spelt"] == [each_way["json"]["filesystems"]] * 4


def test_a_filesystem_is_found_by_its_server_too(each_way: dict[str, Any]) -> None:
    assert [Path(mount["path"]).name for mount in each_way["served"]["mounts"]] == ["wal"]


def test_a_path_that_is_nowhere_is_an_error_with_a_remedy(each_way: dict[str, Any]) -> None:
    first, hint = each_way["nowhere"].splitlines()
    assert first.startswith("exit 1: enforcer: ")
    assert first.endswith(r"no\x0athing: No such file or directory")
    assert "findmnt" in hint


def test_a_non_root_user_learns_what_was_not_seen(each_way: dict[str, Any]) -> None:
    assert each_way["nobody"].startswith("exit 4: ")
    assert "processes belong to others: only root may inspect them" in each_way["nobody"]


def test_a_loop_device_an_overlay_and_their_users_are_found(stacked: dict[str, Any]) -> None:
    answer = stacked["json"]
    assert {(use["kind"], use["name"]) for use in answer["kernel"]} >= {("loop", stacked["loop"])}
    assert [Path(use["name"]).name for use in answer["kernel"] if use["kind"] == "overlay"] == ["over"]
    assert [Path(mount["path"]).name for mount in answer["stacked"]] == ["inner"]
    assert {owner["name"] for owner in answer["owners"]} == {"writes", "raw"}


def test_a_device_is_used_by_its_filesystem_and_by_a_process_that_opens_it(stacked: dict[str, Any]) -> None:
    answer = stacked["device"]
    assert [Path(mount["path"]).name for mount in answer["mounts"]] == ["inner"]
    assert {owner["name"]: owner["device_opens"] for owner in answer["owners"]} == {"writes": 0, "raw": 1}
    assert stacked["short"] == answer


def test_after_a_lazy_umount_the_filesystem_and_its_user_are_still_found(stacked: dict[str, Any]) -> None:
    answer = stacked["lazy"]
    assert answer["mounts"] == []
    assert [owner["name"] for owner in answer["owners"]] == ["writes"]
    assert len(answer["unnamed"]) == 1
    assert f"{stacked['loop']} holds a live ext4 that is in no mount table" in answer["unnamed"][0]


@pytest.mark.skipif(not shutil.which("mkfs.btrfs"), reason="btrfs-progs are not installed")
def test_on_btrfs_files_mappings_and_images_are_found(tmp_path: Path) -> None:
    found = lab_uses.play("on_btrfs", tmp_path)
    assert {owner["name"] for owner in found["json"]["owners"]} == {"writes", "maps"}
    assert [use["name"] for use in found["json"]["kernel"]] == [found["inner"]]


def test_hostile_names_stay_text(tmp_path: Path) -> None:
    for text, owner in lab_uses.play("hostile", tmp_path)["found"]:
        assert all(line.isprintable() for line in text.splitlines())
        assert len(text.splitlines()) == 2
        assert owner == "evil\\x0aname"


BESIDE = """
import ctypes, os, signal
from enforcer.cli.main import main
libc, place = ctypes.CDLL(None), dead.parent / "beside"
place.mkdir()
for each in str(place), "/run":
    assert not libc.mount(b"none", each.encode(), b"tmpfs", 0, None)
user = os.fork()
if not user:
    held = (place / "file").open("w")
    signal.pause()
while not (place / "file").exists():
    os.sched_yield()
for subject in place, dead, dead / "file":
    main(["uses", str(subject)])
"""


@pytest.mark.skipif(not lab_dead_server.possible(), reason="users may not serve files here")
def test_a_dead_file_server_holds_up_nobody(tmp_path: Path) -> None:
    said = lab_dead_server.run_beside(tmp_path, BESIDE)
    assert ": 1 process, 1 file open for writing\n" in said
    assert said.count(f"{tmp_path}/seen: fuse of dead") == 2
