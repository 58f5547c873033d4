# SPDX-License-Identifier: GPL-2.0-or-later
"""The first line of ``enforcer status`` in each state of a node."""

from __future__ import annotations

import json
from itertools import combinations
from pathlib import Path

import pytest

from enforcer import settings
from enforcer.cli.main import main
from enforcer.cli.views import headline
from enforcer.health import own
from enforcer.model.findings import rank_findings
from enforcer.model.guarantee import CutReadiness
from enforcer.util.errors import Exit

STORE = {"kind": "etcd", "reachable": True}
WELL = {
    "mode": "enforce",
    "enforcing": True,
    "guarded": {"enforce": 2, "audit": 0},
    "store": STORE,
    "keeper": {"alive": True},
}
SQLITE = {"store": STORE | {"kind": "sqlite"}}
UNSAFE = {
    "NOT PROTECTED: a disk is in use on two nodes": {"conflicts": [{"message": "wwn-a: mounted"}]},
    "NOT PROTECTED: the gate does not enforce": {"enforcing": False},
    "NOT PROTECTED: enforcerd only records": {"mode": "audit"},
    "NOT PROTECTED: the policy only records": {"guarded": {"enforce": 0, "audit": 2}},
    "AT RISK: this node could not cut": {"lost": {"failed": "sda hangs"}},
    "AT RISK: a disk was found in use": {"unleased": [{"message": "sda is mounted here"}]},
    "AT RISK: a path leads": {"paths_astray": [{"message": "sdb"}]},
    "AT RISK: the store is stopped": {"store": {"reachable": False, "stopped": True}},
    "AT RISK: the settings ask for a cut": {"lost": {"revoker": CutReadiness().revoker}},
    "AT RISK: a LUN lacks": {"unreserved": [{"message": "wwn-a: no reservation is used"}]},
    "Unknown: this older enforcerd": {"guarded": None},
    "Partly protected: the policy only records for 1000 devices": {"guarded": {"enforce": 1, "audit": 1000}},
    "Partly protected: only the cluster manager": SQLITE | {"cluster": {"view": "pacemaker", "quorum": "held"}},
    "Local only": SQLITE,
    "Idle: the gate is in force": {"guarded": {"enforce": 0, "audit": 0}},
}
SAFE = {
    "Protected: the gate guards 2 devices": {"lost": {"reason": "no cut is configured"}},
    "Protected, but this node has cut itself off": {"lost": {"cut": ["sda"]}},
    "Protected, but enforcer-keeper does not run": {"keeper_down": True},
    "Protected, but this node has no session": {"keeper": {"alive": False}},
    "Protected, but this node has no session:": {"store": {"reachable": False, "no_session": True}},
    "Protected, but the store is unreachable": {"store": {"reachable": False}, "warnings": ["store: no answer"]},
    "Protected, but this node is still joining": {"store": STORE | {"joining": "it waits"}},
    "Protected, but the cluster manager": {"cluster": {"view": "pacemaker", "quorum": "lost"}},
    "Protected, but a node that is gone": {"stranded": [{"node": "node-1"}]},
    "Protected, but a lease is kept": {"kept": [{"resource": "wwn-a"}]},
    "Protected, but a reservation is left": {"reservations_left": [{"lun": "wwn-a"}]},
    "Protected, but the gate is unlocked": {"kernel": {"unlocked_s": 5}},
    "Protected, but the gate is not pinned": {"kernel": {"pinned": False}},
    "Protected, but this kernel": {"kernel": {"protection_gap": "no ids"}},
}
STATES = UNSAFE | SAFE


def line(status: dict) -> str:
    return str(
        headline.node_headline(
            status | {"findings": [each.as_json() for each in rank_findings(own.node_findings(status))]}
        )
    )


@pytest.mark.parametrize("begins", STATES)
def test_each_state_has_its_line(begins: str) -> None:
    said = line(WELL | STATES[begins])
    assert said.startswith(begins) and "more)" not in said


def test_no_other_problem_makes_an_unsafe_node_protected() -> None:
    for unsafe in UNSAFE.values():
        assert not any(line(WELL | other | unsafe).startswith("Protected") for other in STATES.values())
    assert line({}).startswith("NOT PROTECTED")


def test_the_worst_problem_is_named_and_the_others_are_counted() -> None:
    status = WELL | {"kept": [{"resource": "wwn-a"}], "paths_astray": [{"message": "sdb"}], "enforcing": False}
    assert line(status) == "NOT PROTECTED: the gate does not enforce (+2 more)"


def test_a_problem_is_not_given_as_the_reason_of_a_limit() -> None:
    status = WELL | {"guarded": {"enforce": 1, "audit": 1}, "kernel": {"unlocked_s": 5}}
    assert line(status) == "Partly protected, and the gate is unlocked"


def test_each_line_fits_into_80_columns() -> None:
    assert not {said for a, b, c in combinations(STATES.values(), 3) if len(said := line(WELL | a | b | c)) > 80}


def test_a_released_daemon_is_never_called_protected() -> None:
    replies = json.loads((Path(__file__).parents[3] / "compat/samples/replies.json").read_text())
    status = replies["status"]["talk"][0]["reply"] | {"enforcing": True, "warnings": []}
    assert str(headline.node_headline(status)).startswith("Unknown")


@pytest.mark.parametrize(("pins", "begins"), [("", "Gate only: "), ("gone", "NOT PROTECTED: ")])
def test_without_a_daemon_it_reports_whether_the_gate_is_loaded(tmp_path, monkeypatch, capsys, pins, begins) -> None:
    monkeypatch.setattr(settings, "paths_for_repair", lambda: settings.PathSettings(bpffs=str(tmp_path / pins)))
    assert main(["status", "--socket", str(tmp_path / "none")]) == Exit.NOT_RUNNING
    assert capsys.readouterr().out.startswith(begins)
    assert main(["status", "--json", "--socket", str(tmp_path / "none")]) == Exit.NOT_RUNNING
    assert "does not answer" not in capsys.readouterr().out
