# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer reservation test``, the keys in ``enforcer who``, and the fence agent."""

from __future__ import annotations

import io
import json
import subprocess
import sys
from xml.etree import ElementTree

import pytest
from lab_day import fits

from enforcer.cli.fence_enforcer import main as agent
from enforcer.cli.main import main

DEVICES = [
    {"dev": "250:16", "name": "sdzz", "resources": ["wwn-a"], "aliases": ["wwn-a"]},
    {"dev": "250:17", "name": "sdzz1", "resources": ["wwn-a/p1"], "aliases": ["wwn-a/p1"]},
]
SETTING = '[lost]\nreservation = ["wwn-a"]\n'
CHECKS = [{"name": "paths", "ok": True, "says": "\x1b[2Jall"}]
PASSED = {"lun": "wwn-a", "type": "WE", "fit": True, "shared": True, "persists": True, "checks": CHECKS}
KEYS = [
    {"key": "0x4d45", "node": "node-1", "role": "writer", "foreign": False, "registered": True, "holds": True},
    {"key": "0x1234", "node": "", "role": "", "foreign": True, "registered": True, "holds": False},
]
RESERVED = [{"lun": "wwn-a", "type": "WERO", "unread": "", "keys": KEYS}]
REFUSAL = {"ok": False, "error": "no proof", "hint": "look", "exit": 2}


@pytest.fixture
def enforcer(daemon, capsys):
    daemon.replies["who"] = {"devices": DEVICES, "tells_keys": True}

    def run(*words):
        return main([*words, "--socket", str(daemon.path)]), "".join(capsys.readouterr())

    return run


def test_a_trial_ends_with_the_setting_and_warns_only_of_what_the_array_lacks(daemon, enforcer):
    daemon.replies["reservation-test"] = PASSED | {"setting": SETTING}
    code, said = enforcer("reservation", "test", "sdzz")
    assert code == 0 and said.endswith(SETTING) and daemon.requests[-1]["lun"] == "wwn-a"
    assert "risk" not in said and "only for" not in said and "\x1b" not in said
    fits(json.loads(enforcer("reservation", "test", "wwn-a", "--json")[1]), "reservation-test")
    daemon.replies["reservation-test"] |= {"persists": False, "shared": False}
    said = enforcer("reservation", "test", "sdzz")[1]
    assert "risk" in said and "only for use as a whole" in said


def test_the_trial_says_how_this_node_evicts(daemon, enforcer):
    daemon.replies["reservation-test"] = PASSED | {"setting": SETTING, "eviction": "reset", "eviction_reason": "LIO"}
    assert "evicts by PREEMPT and a reset of the LUN: LIO." in enforcer("reservation", "test", "sdzz")[1]
    daemon.replies["reservation-test"] |= {"eviction": "abort", "evicts_beside_others": False}
    said = enforcer("reservation", "test", "sdzz")[1]
    assert "evicts by PREEMPT AND ABORT" in said and "uses the LUN alone" in said
    fits(json.loads(enforcer("reservation", "test", "sdzz", "--json")[1]), "reservation-test")


def test_a_failed_trial_gives_1_and_no_setting(daemon, enforcer):
    daemon.replies["reservation-test"] = PASSED | {"fit": False, "setting": ""}
    code, said = enforcer("reservation", "test", "sdzz")
    assert code == enforcer("reservation", "test", "sdzz", "--json")[0] == 1 and "[lost]" not in said


def test_a_partition_is_not_tried(daemon, enforcer):
    code, said = enforcer("reservation", "test", "sdzz1")
    assert code == 2 and "try wwn-a" in said and len(daemon.requests) == 1


@pytest.mark.parametrize("name", [("-v",), ("sdzz1",)])
def test_the_who_command_shows_the_keys_by_node(daemon, enforcer, name):
    daemon.replies |= {"reservations": {"reservations": RESERVED}, "layers": {"layers": [{"dev": "250:17"}]}}
    rows = [" ".join(line.split()) for line in enforcer("who", *name)[1].splitlines()]
    assert {"wwn-a WERO node-1 0x4d45 writer, holds", "wwn-a WERO foreign 0x1234 registered"} <= set(rows)
    assert daemon.requests[-1].get("luns") == (["wwn-a"] if name == ("sdzz1",) else None)
    fits(told := json.loads(enforcer("who", *name, "--json")[1]), "who")
    assert told["reservations"] == RESERVED


def test_the_who_command_works_with_a_daemon_that_knows_no_keys(daemon, enforcer):
    daemon.replies["who"] = {"devices": DEVICES}
    code, said = enforcer("who", "-v")
    assert code == 0 and "sdzz" in said and len(daemon.requests) == 1


@pytest.fixture(params=["flags", "lines"])
def fence(request, daemon, monkeypatch):
    def run(**told):
        told["socket"] = daemon.path
        if request.param == "flags":
            return agent.main([f"--{name}={value}" for name, value in told.items()])
        lines = [f"{name}={value}\n" for name, value in told.items()]
        monkeypatch.setattr(sys, "stdin", io.StringIO("".join(["# plug=x\n", "\n", "pcmk_delay_max=5\n", *lines])))
        return agent.main([])

    return run


@pytest.mark.parametrize(("reply", "code"), [({"open": {}}, 0), ({"open": {"wwn-a": "x"}}, 1), ({}, 1), (REFUSAL, 1)])
def test_off_succeeds_only_with_a_proof(daemon, fence, reply, code):
    daemon.replies["evict"] = reply
    assert fence(action="off", plug="node-1") == code
    assert daemon.requests == [{"schema": 1, "verb": "evict", "node": "node-1"}]


@pytest.mark.parametrize(("reply", "code"), [({"off": True}, 2), ({"off": False}, 0), (REFUSAL, 1)])
def test_status_gives_2_only_for_a_node_that_is_off(daemon, fence, reply, code):
    daemon.replies["evict-status"] = reply
    assert fence(action="status", plug="node-1") == code


def test_no_other_action_evicts_and_each_error_gives_1(daemon, fence):
    assert [fence(action="on", plug="node-1"), fence(action="validate-all"), fence(action="monitor")] == [0] * 3
    assert [fence(action="reboot", plug="node-1"), fence(action="off"), fence(action="status", plg="a")] == [1] * 3
    assert daemon.requests == [{"schema": 1, "verb": "evict-status"}]
    daemon.path.unlink()
    assert fence(action="monitor") == fence(action="off", plug="node-1") == 1


def test_a_mapped_name_goes_before_that_of_pacemaker(daemon, monkeypatch):
    for lines in ("nodename=a", "port=b\nnodename=a", "plug=a\nnodename=a"):
        monkeypatch.setattr(sys, "stdin", io.StringIO(f"socket={daemon.path}\n{lines}"))
        agent.main([])
    assert [(x["node"], "by_manager" in x) for x in daemon.requests] == [("a", True), ("b", False), ("a", True)]


def test_the_metadata_names_every_action():
    command = [sys.executable, "-m", agent.__name__]
    said = subprocess.run(command, input="action=metadata\n", capture_output=True, text=True, check=True).stdout
    assert {each.get("name") for each in ElementTree.fromstring(said).iter("action")} == set(agent.ACTIONS)
