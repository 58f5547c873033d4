# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer setup --pair`` with a real sanlock and an image. Only systemd and the list of disks are stand-ins."""

from __future__ import annotations

import asyncio
import io
import json
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path

import pytest
from lab_day import Said, enforcer, fits
from lab_sanlock import Disk, SanlockHosts, create

from enforcer import settings
from enforcer.cli.doctor import sanlock_checks
from enforcer.cli.setup import pair
from enforcer.cli.setup.pair import _has_joined
from enforcer.frontend.control_client import ControlClient
from enforcer.install import _sanlock_name, units
from enforcer.install.pair.services import OPTIONS, PairServices
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, Granted, Holder
from enforcer.policy import parse
from enforcer.settings import membership
from enforcer.stores.sanlock import initialise
from enforcer.stores.sanlock.area import RecordArea
from enforcer.util.errors import Exit
from tools.lab.machines.images import CHECKOUT
from tools.lab.servers.sanlock import program

DEBIAN = '# Use -w 0 if you have no wdmd\nsanlock_opts="-w 0"\n'


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


class Node:
    """The files of one node, and its systemd. As after apt install, its sanlock runs without a watchdog."""

    def __init__(self, name: str, disk: Disk, patch: pytest.MonkeyPatch) -> None:
        self.root, self._disk, self._patch = disk.place / name, disk, patch
        self.file = self.root / "enforcer.toml"
        for path, text in ((OPTIONS, DEBIAN), ("dev/watchdog", "")):
            (self.root / path).parent.mkdir(parents=True)
            (self.root / path).write_text(text)
        self.policy = self.root / "policy.d/10-site.toml"
        self.policy.parent.mkdir()
        paths = f'[paths]\npolicy_dirs = ["{CHECKOUT}/policy", "{self.policy.parent}"]\n'
        self.file.write_text(f'[node]\nname = "{name}"\n[store]\ncluster = "{disk.name}"\n{paths}')
        self.ran: list[str] = []
        self.answers = {"is-enabled": "disabled", "cat": ""}
        self.states = ["loaded"] * 6
        self.before_each = lambda command: 0  # its exit code

    def run(self, command: Sequence[str]) -> tuple[int, str]:
        if command[0] == "sanlock":
            where = {**os.environ, "SANLOCK_RUN_DIR": str(self._disk.hosts.host(1).place), "SANLOCK_PRIVILEGED": "0"}
            said = subprocess.check_output([*program("bookworm"), *command[1:]], env=where, text=True)
            return 0, said.replace("use_watchdog=0", f"use_watchdog={self.ran.count('restart sanlock')}")
        if command[1] == "show":
            return 0, "\n\n".join(self.states)
        if command[1] in self.answers:
            return 0, self.answers[command[1]]
        self.ran.append(" ".join(command[1:]))
        return self.before_each(self.ran[-1]), "it broke"

    def set_up(self, host_id: int, *more: str) -> Said:
        self._patch.setattr(settings, "DEFAULT_PATH", str(self.file))
        self._patch.setattr(pair, "PairServices", lambda: PairServices(self.run, self.root))
        return enforcer("setup", "--pair", self._disk.device, "--host-id", host_id, "--reserve", "wwn-0x5*", *more)

    def untouched(self) -> bool:
        is_set = self.ran or self.policy.exists() or 'kind = "sanlock"' in self.file.read_text()
        return not is_set and (self.root / OPTIONS).read_text() == DEBIAN


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    hosts = SanlockHosts(tmp_path, release="bookworm")  # a lock space of another test would forbid the restart
    made = Disk(hosts, tmp_path)
    create(Path(made.device))
    os.truncate(made.device, 68 << 20)
    monkeypatch.setattr(initialise, "SOCKET", hosts.host(1).socket)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(pair, "choose_disk", lambda typed, *_: typed)
    monkeypatch.setattr(pair, "_has_joined", lambda _: True)
    yield made
    hosts.stop()


@pytest.fixture
def one(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> Node:
    return Node("node-1", disk, monkeypatch)


def first_token(disk: Disk) -> int:
    return RecordArea(disk.device, disk.name, timed_access=nullcontext).read().geometry.first_token


def is_blank(disk: Disk) -> bool:
    return RecordArea(disk.device, disk.name, timed_access=nullcontext).format_blocker() == ("", False)


def test_only_the_first_node_formats_and_both_can_run_it_again(disk: Disk, one: Node, monkeypatch) -> None:
    two = Node("node-2", disk, monkeypatch)
    assert "is still blank" in two.set_up(2, "--yes").err and two.untouched()
    monkeypatch.setattr(sys, "stdin", Terminal("yes\n"))
    shown, _, after = one.set_up(1).out.partition("[yes/no]")
    assert f"format {disk.device}" in shown and '[store] io_timeout = "2s"' in shown
    assert f"enforcer setup --pair {disk.device} --host-id 2 --reserve 'wwn-0x5*'" in after
    assert all(f"systemctl {command}" in shown for command in one.ran)
    assert one.ran == [
        "enable --now wdmd sanlock",
        "restart sanlock",
        "restart enforcer-keeper enforcerd",
        "enable --now enforcerd",
    ]
    assert (one.root / OPTIONS).read_text() == DEBIAN.replace('"-w 0"', '"-w 1"')
    assert parse.load([one.policy]).defaults.multi_attached == "lease"
    assert "\nA dead node's disks become free when another node needs them" in after
    made = first_token(disk)
    assert two.set_up(2, "--yes").code == Exit.OK
    for host_id, node in enumerate((one, two), 1):
        fits(told := json.loads(node.set_up(host_id, "--yes", "--json").out), "setup")
        assert {step["did"] for step in told["done"]} == {"ran"}
        found = settings.load(node.file)
        assert (found.store.kind, found.store.host_id, found.lost.reservation) == ("sanlock", host_id, ("wwn-0x5*",))
    assert first_token(disk) == made


def test_a_trial_is_asked_for_on_both_nodes_and_a_second_run_keeps_it(one: Node) -> None:
    assert "--reserve 'wwn-0x5*' --audit\n" in one.set_up(1, "--yes", "--audit").out
    assert "It only records" in one.set_up(1, "--yes").out
    assert parse.load([one.policy.parent]).defaults.multi_attached == "audit"


def test_a_stop_comes_before_any_step(one: Node) -> None:
    (one.root / "proc/7").mkdir(parents=True)
    (one.root / "proc/7/comm").write_text("pacemaker-remot\n")
    one.file.write_text(one.file.read_text() + '[cluster]\nview = "pacemaker"\n')
    assert "this node is unprotected" in one.set_up(1, "--yes").err and one.untouched()


@pytest.mark.soak
def test_a_node_of_another_cluster_is_warned_that_it_moves(one: Node, monkeypatch) -> None:
    monkeypatch.setattr(units, "requiring", lambda _: [])
    paths = "[paths]\n" + "".join(f'{name} = "{one.root}/{name}"\n' for name in ("run_dir", "state_dir", "bpffs"))
    one.file.write_text(one.file.read_text().replace("[paths]\n", paths))
    membership.remember(settings.parse(f'{paths}[store]\nkind = "etcd"\nendpoints = ["http://192.0.2.1:2379"]\n'))
    (one.root / "run_dir" / membership.FILE).unlink()  # as a reboot does
    assert "run    enforcer store confirm" in one.set_up(1, "--yes").out
    assert settings.load(one.file).store.kind == "sanlock"


def test_a_host_id_or_a_name_that_is_in_use_is_refused(disk: Disk, one: Node, monkeypatch) -> None:
    async def join() -> None:
        store = await disk.open(Holder("node-1", "boot", "s1"))
        await store.adopt()
        await store.close()

    assert one.set_up(1, "--yes").code == Exit.OK
    asyncio.run(join())
    assert one.set_up(1, "--yes").code == Exit.OK
    two = Node("node-2", disk, monkeypatch)
    assert two.set_up(1, "--yes").err.startswith("enforcer: host id 1 belongs to node-1\n  hint: use --host-id 2;")
    assert f"while it is in the lock space {disk.name}" in two.set_up(2, "--yes").err
    two.file.write_text(two.file.read_text().replace("node-2", "node-1"))
    assert "belongs to another node" in two.set_up(1, "--yes").err
    assert "the name node-1 is host id 1 already" in two.set_up(2, "--yes").err
    assert two.untouched()


@pytest.mark.parametrize(("answers", "code"), [(Terminal("no\n"), 1), (io.StringIO("yes\n"), 2)])
def test_nothing_changes_without_a_yes_on_a_terminal(disk: Disk, one: Node, monkeypatch, answers, code) -> None:
    monkeypatch.setattr(sys, "stdin", answers)
    assert one.set_up(1).code == code and one.untouched() and is_blank(disk)


def test_softdog_is_named_before_the_question(one: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    (one.root / "sys/class/watchdog/watchdog0").mkdir(parents=True)
    (one.root / "sys/class/watchdog/watchdog0/identity").write_text("Software Watchdog\n")
    monkeypatch.setattr(sys, "stdin", Terminal("no\n"))
    assert "Warning: /dev/watchdog0 is softdog" in one.set_up(1).out and one.untouched()


def test_nothing_changes_if_the_node_or_the_disk_is_not_fit(disk: Disk, one: Node) -> None:
    one.states[0] = "not-found"
    assert "install the package sanlock" in one.set_up(1, "--yes").err
    one.states[0] = "loaded"
    (one.root / "dev/watchdog").rename(one.root / "away")
    said = one.set_up(1, "--yes")
    assert said.code == Exit.NOT_INSTALLED and "no watchdog" in said.err
    (one.root / "away").rename(one.root / "dev/watchdog")
    with open(disk.device, "r+b") as image:
        image.write(b"somebody's")
    assert "is not blank" in one.set_up(1, "--yes").err and one.untouched()


def test_ctrl_c_lets_the_steps_finish(disk: Disk, one: Node) -> None:
    one.before_each = lambda _: signal.raise_signal(signal.SIGINT) or 0
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # a job in the background ignores it
    try:
        said = one.set_up(1, "--yes")
    finally:
        signal.signal(signal.SIGINT, before)
    assert said.code == 130 and "All steps were finished first" in said.out
    assert len(one.ran) == 4 and first_token(disk) and settings.load(one.file).store.host_id == 1


def test_it_goes_on_after_a_unit_has_failed(disk: Disk, one: Node) -> None:
    one.before_each = lambda command: int("wdmd" in command)
    assert "wdmd sanlock failed: it broke" in one.set_up(1, "--yes").err
    assert is_blank(disk) and settings.load(one.file).store.kind == "sqlite"
    one.before_each = lambda _: 0
    assert one.set_up(1, "--yes").code == Exit.OK and first_token(disk)


def test_the_io_timeout_reaches_the_disk_the_settings_and_the_other_node(disk: Disk, one: Node) -> None:
    for wrong in ("0s", "1.5s", "2m", "soon", ""):
        assert "whole seconds from 1 to 60" in one.set_up(1, "--yes", "--io-timeout", wrong).err and one.untouched()
    said = one.set_up(1, "--yes", "--io-timeout", "5").out
    assert "over 15 s can be evicted" in said and "--io-timeout 5s\n" in said
    assert one.set_up(1, "--yes").code == Exit.OK
    assert (
        settings.load(one.file).store.io_timeout_s
        == RecordArea(disk.device, disk.name, timed_access=nullcontext).deltas()[2].io_timeout_s
        == 5
    )


def test_an_old_sanlock_is_warned_of_and_gets_its_name_at_each_start(one: Node) -> None:
    one.answers["cat"] = "[Service]\nExecStart=/usr/sbin/sanlock daemon $sanlock_opts\n"
    one.ran.append("restart sanlock")  # it has its watchdog already
    assert "Warning: sanlock 3.8.5" in one.set_up(1, "--yes").out
    one.answers["cat"] += (one.root / _sanlock_name.DROP_IN).read_text()
    assert _sanlock_name.DROP_IN not in one.set_up(1, "--yes").out and one.ran.count("restart sanlock") == 2


def test_doctor_warns_of_an_old_sanlock_and_of_its_name_until_it_has_one(one: Node) -> None:
    one.answers["cat"] = "[Service]\nExecStart=/usr/sbin/sanlock daemon\n"
    version, name = sanlock_checks.node_warnings(PairServices(one.run, one.root), one.root)
    assert "3.8.5" in version[0] and "our_host_name" in name[1]
    (one.root / "etc/sanlock").mkdir()
    (one.root / "etc/sanlock/sanlock.conf").write_text("our_host_name = node-1\n")
    assert [*sanlock_checks.node_warnings(PairServices(one.run, one.root), one.root)] == [version]
    assert not [*sanlock_checks.version_warnings(lambda _: (0, "3.9.5"))]


def test_a_failed_join_ends_the_wait_with_its_reason(one: Node, monkeypatch) -> None:
    monkeypatch.setattr(pair, "_has_joined", _has_joined)
    monkeypatch.setattr(
        ControlClient, "ask", lambda *_: {"store": {"join_failure": "cannot join as host id 1: no wdmd"}}
    )
    said = one.set_up(1, "--yes")
    assert said.code == 1 and "no wdmd" in said.err


@pytest.mark.parametrize("user", ["systemd", "sbd", "wdmd"])
def test_a_watchdog_that_another_program_has_is_refused_unless_there_is_a_second(one: Node, user: str) -> None:
    if user == "sbd":
        one.answers["is-enabled"] = "enabled"
    else:
        (one.root / "proc/1/fd").mkdir(parents=True)
        (one.root / "proc/1/fd/9").symlink_to("/dev/watchdog0")
        (one.root / "proc/1/comm").write_text(f"{user}\n")
    if user != "wdmd":
        assert f"{user} uses /dev/watchdog0" in one.set_up(1, "--yes").err and one.untouched()
        (one.root / "dev/watchdog1").touch()
    if user == "sbd":
        assert "add -w /dev/watchdog1" in one.set_up(1, "--yes").err and one.untouched()
        (one.root / "etc/default/wdmd").write_text('wdmd_opts="-w /dev/watchdog1"\n')
        assert "systemctl edit" in one.set_up(1, "--yes").err, "this unit does not read that file"
        one.answers["cat"] = "EnvironmentFile=-/etc/default/wdmd\n"
    assert one.set_up(1, "--yes").code == Exit.OK


@pytest.mark.soak
def test_new_hardware_gets_the_name_and_host_id_of_a_node_that_was_fenced_and_retired(disk, one, monkeypatch) -> None:
    claims = frozenset({Claim(ResourceId("a"))})

    async def die() -> None:
        old, two = [await disk.open(Holder(f"node-{number}", f"boot-{number}", "s")) for number in (1, 2)]
        assert isinstance(await old.acquire(claims, {}, budget_s=30), Granted)
        disk.hosts.host(1).kill()
        while (await two.leases())[0].liveness != "stranded":  # noqa: ASYNC110, the disk tells nobody
            await asyncio.sleep(1)

    async def retire() -> None:
        two = await disk.open(Holder("node-2", "boot-2", "s"))
        await two.fence_confirm("node-1", "boot-1", "root")
        await two.retire("node-1")

    async def take() -> None:
        store = await disk.open(Holder("node-1", "another machine", "s", after=()))
        assert isinstance(await store.acquire(claims, {}, budget_s=30), Granted)

    monkeypatch.setattr("lab_sanlock.JOIN_S", 120)
    disk.hosts.host(1).options = ()  # its next start has another name
    new = Node("new", disk, monkeypatch)
    new.file.write_text(one.file.read_text())
    assert one.set_up(1, "--yes", "--io-timeout", "1s").code == Exit.OK
    asyncio.run(die())
    assert "enforcer node retire node-1" in new.set_up(1, "--yes").err and new.untouched()
    asyncio.run(retire())
    assert new.set_up(1, "--yes", "--io-timeout", "1s").code == Exit.OK
    asyncio.run(take())
