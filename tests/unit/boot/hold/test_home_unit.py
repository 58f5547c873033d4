# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer-stack@``: its note, its place in the boot, and its command with a scripted daemon."""

from __future__ import annotations

import io
import json
import os
from types import SimpleNamespace

import pytest
from lab_day import ROOT
from lab_hold import ARRAY

from enforcer.boot import home, layer_commands
from enforcer.boot.fstab import homes
from enforcer.boot.fstab.homes import HomeNote
from enforcer.boot.fstab.layers import MD, VOLUME, HeldLayer
from enforcer.boot.generator import generator
from enforcer.boot.hold.hold_list import LIST
from enforcer.boot.layer_commands import TRIES, LayerCommands
from enforcer.frontend.output import Output
from enforcer.util.errors import EnforcerError, NotRunning

OF_0_7 = """{"schema": 1, "stacks": {"3f1c0a9be277": {
 "name": "the md array data", "unit": "11111111222233334444555555555555", "rank": 42, "token": 41,
 "boot_id": "9c1b", "disks": ["wwn-0x6a", "wwn-0x6b/p1"], "device": "/dev/md/data", "starts": true, "manager": "",
 "users": ["db@main.service"], "missed": false}}}"""
DATA = HomeNote(
    *("the md array data", "11111111222233334444555555555555", 42, 41, "9c1b", ("wwn-0x6a", "wwn-0x6b/p1")),
    *("/dev/md/data", True, "", ("db@main.service",)),
)


def test_the_note_of_0_7_is_read_and_written(host):
    assert homes.read(host.has({homes.FILE: OF_0_7}).root) == {"3f1c0a9be277": DATA}
    assert json.loads(homes.text({"3f1c0a9be277": DATA})) == json.loads(OF_0_7)


@pytest.mark.parametrize("text", ["", "[]", "\0" * 9, OF_0_7[:-9], OF_0_7.replace('"schema": 1', '"schema": 2')])
def test_a_damaged_or_newer_note_is_empty(host, text):
    assert homes.read(host.has({homes.FILE: text}).root) == {}


@pytest.mark.parametrize("damage", [{"rank": "42"}, {"unit": "../x"}, {"disks": 3}, {"users": [1]}, {"name": None}])
def test_a_damaged_stack_costs_no_other(host, damage):
    stacks = {"a": {**DATA._asdict(), "newer": 1}, "b": {**DATA._asdict(), **damage}, "c": None, "d": {}}
    assert homes.read(host.has({homes.FILE: json.dumps({"schema": 1, "stacks": stacks})}).root) == {"a": DATA}


def generated(host):
    (normal := host.root / "generated").mkdir()
    assert [*generator.generate([], normal, normal, "/usr", [], host.root / "etc")] == []
    return normal


def test_the_boot_wants_one_unit_for_each_group_of_stacks_and_puts_their_users_after_it(host):
    noted = {
        "a": HomeNote("a", "vg", starts=True, users=("db.service", "x\nRequires=y.service")),
        "b": HomeNote("b", "vg", starts=True, users=("web.service",)),
        "c": HomeNote("c", "lined", users=("db.service",)),
        "d": HomeNote("d", "moved", starts=True, manager="Pacemaker"),
    }
    normal = generated(host.has({homes.FILE: homes.text(noted), LIST: ""}))
    assert [each.name for each in normal.glob("multi-user.target.wants/*")] == ["enforcer-stack@vg.service"]
    (order,) = normal.glob("enforcer-stack@*.d/*")
    assert order.read_text().splitlines()[1:] == ["[Unit]", "Before=db.service", "Before=web.service"]


@pytest.mark.parametrize("files", [{}, {LIST: "", "proc/vmcore": ""}], ids=["no hold", "crash kernel"])
def test_there_is_no_unit_without_the_hold_or_in_the_crash_kernel(host, files):
    assert not [*generated(host.has({homes.FILE: OF_0_7, **files})).rglob("enforcer-stack@*")]


def test_the_unit_does_not_run_without_a_gate_that_enforces():
    lines = (ROOT / "tools/shipped/systemd/enforcer-stack@.service").read_text().splitlines()
    assert {*lines} >= {
        *(f"ConditionKernelCommandLine=!enforcer={mode}" for mode in ("off", "audit")),
        *(f"ConditionPathExists=!{path}" for path in ("/run/enforcer/off", "/proc/vmcore")),
    }


START = {"layers": [HeldLayer(VOLUME, "vg/thin", "A"), HeldLayer(VOLUME, "vg/pool", "B")]}


class Boot:
    """Stands for the daemon, systemd and LVM. ``verdict(now_s)`` judges the pool, and another one starts at once."""

    def __init__(self, root):
        self.root, self.now_s, self.ready_s, self.refusals = root, 0, None, 0
        self.has_daemon = self.has_manager = True
        self.started, self.said = [], io.StringIO()

    def run(self, verdict):
        self._verdict, output = verdict, Output(self.said)
        home.HomeStackStarter("vg", self, LayerCommands(output, self._lvm, self.root), self, output).run()
        return self.started

    def ask(self, *_):
        other = {"name": "the mirror", "layers": [HeldLayer(VOLUME, "vg/mirror", "M")]}
        return {"stacks": [{"name": "the pool", **self._verdict(self.now_s)}, other]}

    def sleep(self, seconds):
        self.now_s += seconds

    def notify_ready(self):
        self.ready_s = self.now_s

    def is_daemon_expected(self):
        return self.has_daemon

    def is_manager_expected(self):
        return self.has_manager

    def _lvm(self, command):
        if "lvchange" not in command or '"M"' in command[-1]:
            self.mirror_s = self.now_s if "lvchange" in command else getattr(self, "mirror_s", None)
            return 0, "Vwi---tz--"
        self.started.append((self.now_s, command[-1]))
        return int(len(self.started) <= self.refusals), ""


@pytest.fixture
def boot(tmp_path, monkeypatch):
    made = Boot(tmp_path)
    monkeypatch.setattr(home, "time", SimpleNamespace(monotonic=lambda: made.now_s, sleep=made.sleep))
    return made


@pytest.mark.parametrize(
    ("wait", "has_manager", "ready_s"),
    [("store", True, 300), ("disks", True, 90), ("nothing", True, 0), ("manager", True, 90), ("manager", False, 0)],
)
def test_the_boot_goes_on_after_a_while_and_the_stack_starts_later(boot, wait, has_manager, ready_s):
    boot.has_manager = has_manager
    started = boot.run(lambda now_s: START if now_s >= 1000 else {"wait": wait, "why": "it"})
    assert started == [(1000, 'lv_uuid="A" || lv_uuid="B"')] and (boot.ready_s, boot.mirror_s) == (ready_s, 0)
    assert boot.said.getvalue().count("the pool waits for it") == 1


def test_a_stack_of_another_node_is_no_failure_also_if_that_node_was_only_quicker(boot):
    boot.refusals = 100
    assert len(boot.run(lambda now_s: START if now_s < 5 else {"why": "node-2 holds it"})) == TRIES
    assert "the pool stays down: node-2 holds it" in boot.said.getvalue()


def test_a_stack_that_does_not_start_fails_the_unit_but_not_at_the_first_try(boot):
    boot.refusals = TRIES - 1
    assert len(boot.run(lambda _: START)) == TRIES
    boot.refusals = 100
    with pytest.raises(EnforcerError, match="the pool has not started"):
        boot.run(lambda _: START)


def test_the_users_of_an_array_wait_for_the_volumes_that_udev_activates_on_it(host, boot, monkeypatch):
    def tool(command):
        return int(command[0] == "systemctl" and boot.now_s >= 5), ""

    monkeypatch.setattr(layer_commands, "time", home.time)
    host.mirror(host.disk("sda"))
    boot.root, boot._lvm = host.root, tool
    boot.ask = lambda *_: {"stacks": [{"name": "the array", "layers": [HeldLayer(MD, "/dev/md/books", str(ARRAY))]}]}
    boot.run(None)
    assert "mdadm --assemble" in boot.said.getvalue() and boot.now_s == 5


def test_a_daemon_is_waited_for_only_while_it_comes(boot):
    def verdict(now_s):
        if now_s < 20 or not boot.has_daemon:
            raise NotRunning("no socket")
        return START

    assert len(boot.run(verdict)) == 1
    boot.has_daemon = False
    with pytest.raises(NotRunning):
        boot.run(verdict)


def test_a_command_that_hangs_holds_up_the_boot_no_longer_than_a_line_does(tmp_path, monkeypatch):
    (tool := tmp_path / "systemd-notify").write_text(f'#!/bin/sh\necho "$@" > {tmp_path}/told\n')
    tool.chmod(0o755)
    os.mkfifo(tmp_path / "told")
    told = []

    def hang(_self):
        told.append((tmp_path / "told").read_text())
        raise EnforcerError("it has ended")

    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(home, "BOOT_TIMEOUT_S", 0.01)
    monkeypatch.setattr(home.HomeStackStarter, "run", hang)
    assert home.main(["vg"]) == 1 and told == ["--ready\n"]
