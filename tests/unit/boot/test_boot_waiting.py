# SPDX-License-Identifier: GPL-2.0-or-later
"""The commands of ``enforcer-prepare@`` and ``systemd-fsck@``, with a scripted daemon and a file for a device."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from enforcer.boot import fsck as check
from enforcer.boot import main, waiting
from enforcer.boot.fstab import note, tables
from enforcer.util.errors import EnforcerError, NotRunning

AWAY = {"waits_for": "the lease store: no answer"}
DOWN = NotRunning("enforcerd is not running")


class Node:
    """Stands for both the daemon and systemd. ``outlooks`` are the next answers; after them, nothing is missing."""

    def __init__(self, *outlooks: object, fsck: str = "true") -> None:
        self.outlooks, self.fsck, self.comes = list(outlooks), fsck, True
        self.steps: dict[str, object] = {"state": "ready"}
        self.done: list[str] = []
        self.booting, self.root = False, Path("/nonexistent")

    def ask(self, verb: str, _fields: object = None) -> object:
        if verb != "prepare-outlook":
            self.done.append(verb)
            return self.steps
        answer = self.outlooks.pop(0) if self.outlooks else {}
        if isinstance(answer, Exception):
            raise answer
        return answer

    def is_daemon_expected(self) -> bool:
        return self.comes

    def is_booting(self) -> bool:
        return self.booting

    def let_boot_go_on(self, *, holds_target: bool) -> bool:
        self.done.append(f"boot goes on: {holds_target}")
        return holds_target

    def start_fsck(self, device: str) -> subprocess.Popen[bytes]:
        self.done.append("fsck")
        return subprocess.Popen(["sh", "-c", self.fsck, "sh", device])

    def run(self, *arguments: str, line: str = "/dev/x /srv/db ext4 x-enforcer 0 2") -> int:
        return main.run(arguments, list(tables.parse(line.encode())), self, self, self.root)

    def noting(self, root: Path, **fields: object) -> Node:
        self.root = root
        (root / note.FILE).parent.mkdir(parents=True, exist_ok=True)
        (root / note.FILE).write_text(note.BootNote(**fields).text())
        return self

    def check(self, device: Path, **more: str) -> int:
        return self.run("check", b"/srv/db".hex(), str(device), **more)


@pytest.fixture(autouse=True)
def no_sleep(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "POLL_S", 0)
    monkeypatch.setattr(waiting, "RETRY_S", 0)
    monkeypatch.setattr(check, "KEEP_S", 0.01)


def test_the_steps_start_when_the_store_answers_and_the_wait_is_explained_once(capsys) -> None:
    node = Node(AWAY, AWAY, AWAY)
    assert node.run("prepare", "/srv/db") == 0
    assert node.done == ["prepare-stop", "prepare"] and not node.outlooks
    assert capsys.readouterr().out == "/srv/db waits for the lease store: no answer\n"


def test_a_store_that_goes_during_the_steps_and_a_daemon_that_restarts_are_waited_for() -> None:
    node = Node({}, AWAY, DOWN, AWAY)
    assert node.run("prepare", "/srv/db") == 0 and not node.outlooks


def test_a_daemon_that_stays_down_and_a_step_that_fails_prevent_the_mount() -> None:
    node = Node(DOWN)
    node.comes = False
    with pytest.raises(NotRunning):
        node.run("prepare", "/srv/db")
    node.steps = {"state": "failed", "why": "no portal answers"}
    with pytest.raises(EnforcerError, match="no portal answers"):
        node.run("prepare", "/srv/db")
    assert node.done[-1] == "prepare-stop"


class LateSan(Node):
    """The step fails until it has been taken back ``failures`` times."""

    def __init__(self, failures: int) -> None:
        super().__init__()
        self.failures, self.booting = failures, True

    def ask(self, verb: str, fields: object = None) -> object:
        fails = self.done.count("prepare-stop") <= self.failures
        self.steps = {"state": "failed", "why": "no portal answers"} if fails else {"state": "ready"}
        return super().ask(verb, fields)


def test_at_boot_a_step_that_fails_is_tried_again_and_the_boot_does_not_wait_for_that(capsys) -> None:
    node = LateSan(3)
    assert node.run("prepare", "/srv/db") == 0
    assert [each for each in node.done if each != "prepare"][:3] == ["prepare-stop"] * 2 + ["boot goes on: True"]
    assert node.done.count("boot goes on: True") == 1 and capsys.readouterr().out.count("no portal answers") == 1


def test_at_boot_the_tries_of_a_step_come_to_an_end(monkeypatch) -> None:
    monkeypatch.setattr(waiting, "RETRY_TIMEOUT_S", 0)
    with pytest.raises(EnforcerError, match="no portal answers"):
        LateSan(3).run("prepare", "/srv/db")


@pytest.mark.parametrize(("options", "holds"), [("x-enforcer", True), ("nofail,x-enforcer", False)])
def test_the_boot_is_released_once_and_the_mount_waits_on(monkeypatch, options: str, holds: bool) -> None:
    monkeypatch.setattr(waiting, "BOOT_TIMEOUT_S", 0)
    node = Node(AWAY, AWAY, AWAY)
    assert node.run("prepare", "/srv/db", line=f"/dev/x /srv/db ext4 {options}") == 0
    assert node.done[1:] == [f"boot goes on: {holds}", "prepare"]


@pytest.mark.parametrize("target", ["/proc", "/var/lib/enforcer"], ids=["mounted", "needed before the network"])
def test_some_lines_never_wait_for_the_store(target: str) -> None:
    node = Node(AWAY)
    assert node.run("prepare", target, line=f"/dev/x {target} ext4 x-enforcer") == 0 and node.outlooks


def test_the_device_stays_open_during_the_check_and_the_steps_are_kept(tmp_path: Path) -> None:
    (device := tmp_path / "device").touch()
    node = Node(fsck=f'ls -l /proc/{os.getpid()}/fd | grep "^lrw.*$1"')
    assert node.check(device) == 0
    assert node.done[node.done.index("fsck") + 1 :][:2] == ["prepare", "prepare"]


def test_a_check_that_fails_prevents_the_mount(tmp_path: Path) -> None:
    (device := tmp_path / "device").touch()
    node = Node(fsck="exit 1")
    assert node.check(device) == 1 and node.done[-1] == "prepare-stop"


def test_a_device_that_is_refused_is_not_checked_and_not_mounted(tmp_path: Path) -> None:
    node = Node()
    with pytest.raises(EnforcerError, match="cannot be checked, so /srv/db is not mounted"):
        node.check(tmp_path)  # a directory cannot be opened for writing
    assert "fsck" not in node.done


def test_refusals_do_not_count_while_the_store_is_away(tmp_path: Path) -> None:
    node = Node(*({}, {}, AWAY) * 5)
    with pytest.raises(EnforcerError):
        node.check(tmp_path)
    assert not node.outlooks


@pytest.mark.parametrize("kind", ["gfs2 x-enforcer", "ocfs2 x-enforcer", "ext4 ro,x-enforcer"])
def test_a_mount_that_others_may_share_needs_no_exclusive_lease(tmp_path: Path, kind: str) -> None:
    assert Node().check(tmp_path, line=f"/dev/x /srv/db {kind} 0 2") == 0


def test_a_rule_against_raw_writes_does_not_prevent_the_mount(tmp_path: Path, capsys) -> None:
    assert Node({}, {"write_denied": "rule raw refuses it"}).check(tmp_path) == 0
    assert "rule raw refuses it" in capsys.readouterr().out


def test_a_line_of_crypttab_waits_for_the_store_and_runs_no_steps(tmp_path: Path) -> None:
    (tmp_path / "crypttab").write_text("db /dev/x none x-enforcer\n")
    node = Node(AWAY, AWAY)
    lines = tables.read_crypttab(tmp_path / "crypttab")
    assert main.run(["prepare", "/dev/mapper/db"], lines, node, node, tmp_path) == 0
    assert not node.outlooks and "prepare" not in node.done


def test_a_line_with_an_id_sends_its_disk_to_the_daemon_so_that_it_waits_for_the_store() -> None:
    node, asked = Node(), []
    node.ask = lambda _, fields: asked.append(fields.get("device")) or {"state": "ready"}
    assert node.run("prepare", "/srv/db", line="ID=wwn-0x5a /srv/db ext4 x-enforcer") == 0
    assert "/dev/disk/by-id/wwn-0x5a" in asked


PLAIN = "/dev/x /srv/db ext4 defaults 0 2"


def test_without_a_daemon_only_a_plain_line_that_none_has_judged_is_checked_and_mounted(tmp_path: Path) -> None:
    def node(**disks: str) -> Node:
        made = Node(*[DOWN] * 9).noting(tmp_path, disks={f"/dev/{name}": need for name, need in disks.items()})
        made.comes = False
        return made

    (device := tmp_path / "device").touch()
    assert node().run("prepare", "/srv/db", line=PLAIN) == 0 and node().check(device, line=PLAIN) == 0
    with pytest.raises(NotRunning):
        node(x=note.LEASED).run("prepare", "/srv/db", line=PLAIN)
    with pytest.raises(NotRunning):
        node(x=note.LOCAL).run("prepare", "/srv/db")


def test_a_disk_of_pacemaker_is_not_started_by_the_boot_but_by_pacemaker(tmp_path: Path) -> None:
    def prepare(need: str, *outlooks: object) -> int:
        node = Node(*outlooks).noting(tmp_path, disks={"/dev/x": need}, pacemaker=True)
        return node.run("prepare", "/srv/db", line=PLAIN)

    early = {"waits_for": "the cluster manager: no quorum", "before_manager": True}
    with pytest.raises(EnforcerError, match="Pacemaker manages its disk"):
        prepare(note.MANAGED, DOWN, early, early)
    assert prepare(note.MANAGED, AWAY, early) == prepare(note.LEASED, early) == 0


@pytest.mark.parametrize(("job", "asks_last"), [("inactive", False), ("", True)])
def test_a_line_gives_up_the_wait_for_pacemaker_only_if_its_start_is_held_up_too(tmp_path, monkeypatch, job, asks_last):
    monkeypatch.setattr(waiting, "BOOT_TIMEOUT_S", 0)
    node, asked = Node({"waits_for": "the cluster manager"}).noting(tmp_path, pacemaker=True), []
    node.booting, node.state_in_job, ask = True, lambda _: job, node.ask
    node.ask = lambda verb, fields: asked.append(fields.get("manager")) or ask(verb, fields)
    assert node.run("prepare", "/srv/db", line=PLAIN) == 0 and asked[1] is True and asked[-1] is asks_last


def test_a_mount_by_hand_waits_neither_for_an_unknown_device_nor_for_the_store() -> None:
    node = Node(AWAY)
    assert node.run("stack", "/srv/db", line=PLAIN) == 0
    node.steps = {"layers": [["md array", "/dev/md0", "1", False]]}
    with pytest.raises(EnforcerError, match="needs the lease store"):
        node.run("stack", "/srv/db", line=PLAIN)
