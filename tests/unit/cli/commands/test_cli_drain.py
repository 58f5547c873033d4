# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer drain``: what it ends, in which order, and that it never says "nothing" while it does not know."""

from __future__ import annotations

import json
import os
import stat
from pathlib import Path

import pytest
from cli_samples import LEASE, WHO
from lab_control import Daemon

from enforcer.cli.commands import drain
from enforcer.cli.main import main
from enforcer.health import own
from enforcer.util.errors import Exit

ME = {"node": "node-1", "boot_id": "b-1", "trouble": ""}
MINE = {**LEASE, "holder": {"node": "node-1", "boot_id": "b-1", "session": "s"}}
LIVE = {"dev": "8:17", "name": "sdb1", "state": "live"}
OTHERS = [{"dev": "8:1", "name": "sda1", "state": "unguarded"}, {"dev": "8:33", "name": "sdc1", "state": "elsewhere"}]


def go(daemon: Daemon, *more: str) -> int:
    return main(["drain", "--wait", "0", *more, "--socket", str(daemon.path)])


def test_nothing_held_is_the_end(daemon: Daemon, capsys: pytest.CaptureFixture[str]) -> None:
    daemon.replies = {"who": {**WHO, **ME}}  # others hold something
    assert go(daemon) == 0 and "nothing is held here" in capsys.readouterr().out


@pytest.mark.parametrize("left", [{"leases": [MINE], "devices": []}, {"leases": [], "devices": [LIVE]}])
def test_what_is_left_is_named(
    daemon: Daemon, left: dict[str, object], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(drain, "unmount_commands", lambda data: iter(()))
    daemon.replies = {"who": {**ME, **left}}
    assert go(daemon) == Exit.FAILURE
    said = capsys.readouterr().err
    assert "not released within 0 s: " in said and ("wwn-0x5000c500aa/p1" in said or "sdb1" in said)
    assert go(daemon, "--json") == Exit.FAILURE
    assert json.loads(capsys.readouterr().out)["ok"] is False


@pytest.mark.parametrize(("stopping", "leases", "tells"), [(True, [], True), (False, [], False), (True, [MINE], False)])
def test_only_a_shutdown_that_leaves_no_lease_is_announced_as_clean(daemon, monkeypatch, stopping, leases, tells):
    monkeypatch.setattr(drain, "_is_shutting_down", lambda: stopping)
    daemon.replies = {"who": {**ME, "leases": leases, "devices": []}}
    assert go(daemon) == (Exit.FAILURE if leases else 0)
    assert ("shutdown-notice" in [each["verb"] for each in daemon.requests]) == tells


def test_a_store_without_an_answer_is_not_nothing(daemon: Daemon, capsys: pytest.CaptureFixture[str]) -> None:
    daemon.replies = {"who": {**ME, "leases": [], "devices": [], "trouble": "it has no quorum"}}
    assert go(daemon) == Exit.FAILURE and "it has no quorum" in capsys.readouterr().err


@pytest.mark.parametrize("wait", ["-1", "nan"])
def test_a_wait_that_is_none_is_an_error(daemon: Daemon, wait: str) -> None:
    assert main(["drain", f"--wait={wait}", "--socket", str(daemon.path)]) == Exit.USAGE
    assert daemon.requests == []


def test_it_unmounts_a_disk_that_has_lost_its_rule_and_kept_its_lease(tmp_path: Path) -> None:
    """A disk that may be shared keeps its lease until its use ends."""
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/swaps").write_text("Filename Type Size Used Priority\n")
    mounts = (f"3{minor} 21 8:{minor} / /srv/{minor} rw - ext4 /dev/sda{minor} rw\n" for minor in (1, 2, 3))
    (tmp_path / "proc/self/mountinfo").write_text("".join(mounts))
    devices = [
        {"dev": "8:1", "state": "unguarded", "resources": [LEASE["resource"]]},
        {"dev": "8:2", "state": "unguarded", "resources": ["wwn-0x5000c500aa/p2"]},
        {"dev": "8:3", "state": "unguarded", "resources": []},
    ]
    who = {**ME, "leases": [MINE, {**LEASE, "resource": "wwn-0x5000c500aa/p2"}], "devices": devices}
    assert list(drain.unmount_commands(who, tmp_path)) == [("umount", "--no-canonicalize", "/srv/1")]


def test_it_ends_our_uses_and_no_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Those of our devices in the order in which they were mounted, also where the number is the filesystem's own."""
    nodes = {"/dev/sdb1": (8, 17), "/dev/sda1": (8, 1), "/dev/sdc1": (8, 33)}

    def look(path: Path) -> os.stat_result:
        assert "dead" not in str(path), "it would wait for a user's file server"
        if str(path) not in nodes:
            raise FileNotFoundError(path)
        return os.stat_result((stat.S_IFBLK, *[0] * 9), {"st_rdev": os.makedev(*nodes[str(path)])})

    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/swaps").write_text(
        "Filename Type Size Used Priority\n"
        "/dev/sda1 partition 1 0 -2\n/dev/sdb1 partition 1 0 -2\n/swap\\040file file 1 0 -2\n"
    )
    (tmp_path / "proc/self/mountinfo").write_text(
        "21 1 8:1 / / rw - ext4 /dev/sda1 rw\n"
        "30 21 8:17 / /srv/a\\040b rw shared:1 - ext4 /dev/sdb1 rw\n"
        "31 21 0:44 / /srv/c rw - btrfs /dev/sdb1 rw\n"
        "32 21 0:45 / /proc rw - proc proc rw\n"
        "33 30 8:33 / /x rw - ext4 /dev/sdc1 rw\n"
        "34 21 0:46 / /home/u/m rw - fuse.own /home/u/dead/x rw\n"
    )
    monkeypatch.setattr(Path, "stat", look)
    assert list(drain.unmount_commands({"devices": [LIVE, *OTHERS]}, tmp_path)) == [
        ("swapoff", "/dev/sdb1"),
        ("umount", "--no-canonicalize", "/srv/a b"),
        ("umount", "--no-canonicalize", "/srv/c"),
    ]


@pytest.mark.thorough
def test_what_does_not_end_holds_up_nothing_else(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drain, "ATTEMPT_WAIT_S", 1.0)
    running: dict[drain.Command, drain.subprocess.Popen[bytes]] = {}
    why: dict[drain.Command, str] = {}
    for command in (("sleep", "20"), ("sh", "-c", "echo target is busy; exit 32"), ("true",)):
        drain._poll_command(command, running, why)
    assert why == {
        ("sleep", "20"): "sleep 20 does not end",
        ("sh", "-c", "echo target is busy; exit 32"): "target is busy",
    }
    assert list(running) == [("sleep", "20")]
    drain._poll_command(("sleep", "20"), running, why)
    assert len(running) == 1, "it is not started again"
    running["sleep", "20"].kill()
    running["sleep", "20"].communicate()


def test_a_reservation_that_stays_is_named_and_is_no_failure(
    daemon: Daemon, capsys: pytest.CaptureFixture[str]
) -> None:
    left = {"lun": "wwn-a", "stands": True, "why": "it stays", "remedy": "wait"}
    daemon.replies = {"who": {**WHO, **ME}, "reservations-give-up": {"reservations_left": [left]}}
    assert go(daemon) == 0 and capsys.readouterr().out == "wwn-a: it stays; wait\nno lease is held here\n"
    assert go(daemon, "--json") == 0 and json.loads(capsys.readouterr().out)["reservations_left"] == [left]
    daemon.replies["status"] = {
        "findings": [each.as_json() for each in own.node_findings({"reservations_left": [left]})]
    }
    assert main(["status", "--socket", str(daemon.path)]) == 0
    assert "! wwn-a: it stays [reservation-left]" in capsys.readouterr().out


def test_no_answer_about_reservations_is_not_nothing(daemon: Daemon, capsys: pytest.CaptureFixture[str]) -> None:
    daemon.replies = {"who": {**WHO, **ME}, "reservations-give-up": {"ok": False, "error": "late", "exit": 1}}
    assert go(daemon) == 0 and "remaining reservations: late\nno lease is held here" in capsys.readouterr().out
    assert go(daemon, "--json") == 0 and json.loads(capsys.readouterr().out)["reservations_left"] is None


@pytest.mark.parametrize(
    ("source", "ends"),
    [("/dev/sdb1", True), ("/dev/disk/by-id/a.b", True), ("/dev/shm/x", False), ("/dev/../x", False), ("/x", False)],
)
def test_it_unmounts_fuse_on_our_disk_and_follows_no_path_of_a_user(tmp_path, monkeypatch, source, ends) -> None:
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/swaps").write_text("Filename Type Size Used Priority\n")
    (tmp_path / "proc/self/mountinfo").write_text(f"31 21 0:40 / /srv rw - fuse.ext4 {source} rw\n")
    monkeypatch.setattr(drain, "_device_number", lambda _: LIVE["dev"])
    assert (
        list(drain.unmount_commands({"devices": [LIVE]}, tmp_path)) == [("umount", "--no-canonicalize", "/srv")] * ends
    )
