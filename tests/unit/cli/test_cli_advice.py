# SPDX-License-Identifier: GPL-2.0-or-later
"""Advice fits the moment."""

from __future__ import annotations

import os

import pytest
from lab_day import enforcer

from enforcer import settings
from enforcer.cli.setup import daemon_start
from enforcer.daemon.control import server
from enforcer.linux import switch
from enforcer.settings.sections import PathSettings
from enforcer.util.errors import EnforcerError, FencingHint, PrerequisiteMissing


def test_a_busy_drain_names_the_users_and_does_not_say_to_switch_the_node_off(daemon):
    me = {"node": "node-1", "boot_id": "1"}
    daemon.replies["who"] = {**me, "leases": [{"resource": "wwn-0x5a", "holder": me}]}
    said = enforcer("--socket", daemon.path, "drain", "--wait", "0")
    assert said.code == 1 and "enforcer uses" in said.err and " off" not in said.err


@pytest.mark.parametrize("step", ["enforcer fence confirm n --boot-id 1", "or switch it off, and fence confirm"])
def test_the_warning_stands_before_the_step_of_a_daemons_hint_that_fences(daemon, step):
    daemon.replies["node-list"] = {"ok": False, "error": "no", "hint": f"repair the agent; {step}"}
    _, first, warning, last = enforcer("--socket", daemon.path, "node", "list").err.splitlines()
    assert first.endswith("repair the agent") and warning.endswith("only then:") and last.endswith(step)


def test_a_hint_gets_its_warning_by_its_field_however_it_is_worded(daemon):
    hint = FencingHint("or declare it dead", "node-2", "repair the agent")
    daemon.replies["node-list"] = server._error_reply(EnforcerError("no", hint=hint))
    assert daemon.replies["node-list"]["hint"] == "repair the agent; or declare it dead"
    _, first, warning, last = enforcer("--socket", daemon.path, "node", "list").err.splitlines()
    assert first.endswith("repair the agent") and "node-2 is off" in warning and last.endswith("or declare it dead")


@pytest.mark.parametrize(
    ("files", "advice"),
    [
        ({}, "systemctl start enforcerd"),
        ({"proc/cmdline": "enforcer=audit enforcer.hold=off"}, "systemctl start enforcerd"),
        ({switch.OFF: ""}, "enforcer on"),
        ({switch.OFF: "", "proc/cmdline": 'enforcer="off" enforcer=audit'}, "reboot without enforcer=off"),
    ],
)
def test_no_start_is_advised_that_systemd_would_skip(tmp_path, files, advice):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    assert switch.start_advice(tmp_path) == advice


@pytest.mark.parametrize(("state", "advice"), [("is_off", "enforcer on"), ("booted_off", "reboot without")])
def test_while_off_commands_say_how_to_switch_on_and_no_set_up_starts(tmp_path, monkeypatch, state, advice):
    monkeypatch.setattr(switch, state, lambda *_: True)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    for words in (["drain"], ["setup", "--pair", tmp_path / "disk", "--host-id", "1", "--reserve", "wwn-0x5a"]):
        assert f"hint: {advice}" in enforcer("--socket", tmp_path / "none", *words).err
    with pytest.raises(PrerequisiteMissing):
        daemon_start.check_units(lambda _: (0, "loaded"))


@pytest.mark.parametrize(("mask", "advised"), [("wwn-0x5*", False), ("wwn-0x6*", True)])
def test_a_test_of_reservations_advises_only_a_setting_that_is_missing(tmp_path, monkeypatch, daemon, mask, advised):
    store = '[store]\nkind = "sanlock"\nhost_id = 1\ndevice = "/dev/sdx"\n'
    (file := tmp_path / "enforcer.toml").write_text(f'{store}[lost]\nreservation = ["{mask}"]\n')
    monkeypatch.setattr("enforcer.settings.DEFAULT_PATH", str(file))
    lun = "wwn-0x5000c50015ea71ac"
    daemon.replies["who"] = {"devices": [{"name": "sdy", "dev": "65:128", "resources": [lun], "aliases": [lun]}]}
    daemon.replies["reservation-test"] = {"lun": lun, "fit": True, "persists": True}
    said = enforcer("--socket", daemon.path, "reservation", "test", lun)
    assert said.code == 0 and ("add this" in said.out) == advised


def test_status_sends_a_node_without_a_policy_to_set_up_and_not_to_systemctl(tmp_path, monkeypatch):
    paths = PathSettings(run_dir=str(tmp_path), bpffs=str(tmp_path / "pins"), policy_dirs=(str(tmp_path),))
    monkeypatch.setattr(settings, "paths_for_repair", lambda: paths)
    words = ("--socket", str(tmp_path / "control.sock"), "status")
    said = enforcer(*words)
    assert said.code == 7 and "getting-started.md" in said.err and "systemctl" not in said.err
    (tmp_path / "10-site.toml").touch()
    assert "hint: systemctl start enforcerd" in enforcer(*words).err


def test_status_sends_a_node_to_set_up_that_pip_has_given_no_directory_for_a_policy(tmp_path, monkeypatch):
    paths = PathSettings(run_dir=str(tmp_path), bpffs=str(tmp_path / "pins"), policy_dirs=(str(tmp_path / "none"),))
    monkeypatch.setattr(settings, "paths_for_repair", lambda: paths)
    said = enforcer("--socket", str(tmp_path / "control.sock"), "status")
    assert said.code == 7 and "getting-started.md" in said.err and "systemctl" not in said.err
