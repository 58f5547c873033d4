# SPDX-License-Identifier: GPL-2.0-or-later
"""What programs read: metrics, the schema of ``--json``, the state of ``top``, and the logs of other nodes."""

from __future__ import annotations

import argparse
import json
import re
import sys

import pytest
from lab_day import BOTH, DB, ONE, RELEASED, REPLIES, ROOT, SCHEMAS, TWO, answer, enforcer, fits, hostile, records
from prometheus_client.parser import text_string_to_metric_families

from enforcer.cli.arguments import parser
from enforcer.cli.viewer.fetch import fetch
from enforcer.cli.viewer.top_screen import TopScreen
from enforcer.cli.viewer.top_snapshot import TopSnapshot
from enforcer.frontend.control_client import ControlClient


def metrics(socket, file):
    assert enforcer("--socket", socket, "metrics", "--output", file).code == 0
    families = text_string_to_metric_families(file.read_text())
    return {(x.name, *x.labels.values()): x.value for family in families for x in family.samples}


def test_metrics_report_the_state_and_have_all_that_alerts_and_dashboard_ask_for(daemon, tmp_path):
    daemon.replies = REPLIES | {"status": REPLIES["status"] | {"findings": []}}
    found = metrics(daemon.path, tmp_path / "e.prom")
    assert found["enforcer_cluster_leases", "stranded"] == found["enforcer_verdicts_total", "refuse"] == 1
    assert found["enforcer_waiting_callers",] == found["enforcer_verdict_duration_seconds_count", "total"] == 1
    assert 0 <= found["enforcer_renewal_age_seconds",] < 10
    examples = "".join((ROOT / "docs/monitoring" / name).read_text() for name in ("alerts.yml", "dashboard.json"))
    assert {*re.findall(r"enforcer_\w+", examples)} <= {key[0] for key in found}
    assert len(answer("metrics", socket=daemon.path)["samples"]) == len(found)


def test_a_dead_daemon_is_a_figure(tmp_path):
    assert metrics(tmp_path / "nobody", tmp_path / "e.prom")["enforcer_up",] == 0


def test_top_shows_the_dead_holder_and_the_waiting_and_refused_callers(daemon):
    daemon.replies = REPLIES
    now = answer("top", "--file", ONE, socket=daemon.path)
    assert now["nodes"] == {"node-1": True, "node-2": False}
    assert [(x["resource"], x["holders"]) for x in now["rows"] if x["dead"]] == [(f"{DB}/p1", {"node-2": "STRANDED"})]
    assert "mount[" in now["waiting"][0] and len(now["refusals"]) == 2
    daemon.replies = hostile(REPLIES, ())
    said = enforcer("--socket", daemon.path, "top", "--file", RELEASED / "log/audit.jsonl")
    assert "REFUSE" in said.out and said.out.replace("\n", "").isprintable()


@pytest.mark.parametrize("words", [["status"], ["top", "--file", ONE]], ids=["status", "top"])
def test_a_long_step_is_shown_whole_and_as_text_and_none_is_made_up(daemon, words):
    daemon.replies = REPLIES
    said = enforcer("--socket", daemon.path, *words).out
    assert "mount[" in said and "waits for" not in said
    step = "its turn after request 69, which waited for the partition table of \x1b[2J sdb"
    caller = REPLIES["status"]["waiting"][0] | {"device": f"/dev/disk/by-id/{DB}", "step": step}
    daemon.replies = REPLIES | {"status": REPLIES["status"] | {"waiting": [caller]}}
    said = enforcer("--socket", daemon.path, *words).out
    assert "[2J sdb" in " ".join(said.split()) and "\x1b" not in said


def commands(top, words=()):
    inner = [action for action in top._actions if isinstance(action, argparse._SubParsersAction)]
    for name, sub in inner[0].choices.items() if inner else ():
        yield from commands(sub, (*words, name))
    if not inner:
        yield "-".join(words), "--json" in top._option_string_actions


def test_every_command_has_json_and_a_schema():
    assert [name for name, has in commands(parser()) if not has or name not in SCHEMAS] == ["lease-run"]


def test_what_is_printed_fits_the_schema_and_so_does_what_the_released_version_printed(daemon):
    daemon.replies = REPLIES
    for words in (["status"], ["who"], ["version"], ["explain", "last", *BOTH], ["policy", "show", ONE.parent]):
        answer(*words, socket=daemon.path)
    for each in records():
        fits(each, "audit")
    for command, said in json.loads((RELEASED / "answers.json").read_text())["commands"].items():
        for each in said.get("json", ()):
            if "seq" not in each:
                fits(each, *(["audit-verify"] if "--verify" in command else command.split()))


@pytest.mark.thorough
def test_the_logs_of_other_nodes_are_fetched_and_a_missing_one_is_reported(daemon, tmp_path, monkeypatch):
    """In the place of ssh, a script runs the command here, with the log of node-2 and a clock that is wrong."""
    programs = {
        "ssh": f'[ "$1" = node-2 ] || {{ echo no route >&2; exit 255; }}; echo hello; PATH={tmp_path} /bin/sh -c "$2"',
        "date": 'exec /bin/date -d "1 hour" "$@"',
        "enforcer": f'cd {ROOT}; exec {sys.executable} -m enforcer.cli.main "$@" --file {TWO}',
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("ENFORCER_SSH", str(tmp_path / "ssh"))
    daemon.replies = {"who": {"node": "node-1", "nodes": [{"node": x} for x in ("node-1", "node-2", "node-3", "-oX")]}}
    said = enforcer("--socket", daemon.path, "audit", "--json", "--cluster", "--file", ONE)
    assert (said.code, said.out) == (1, enforcer("audit", "--json", *BOTH).out)
    assert re.search(r"node-2 is 3\d{3}\.\d s ahead", said.err)
    assert "node-3 is missing: no route" in said.err and "-oX is missing: that is not a host name" in said.err


@pytest.mark.thorough
def test_a_node_reports_what_it_could_not_read_of_its_log(daemon, tmp_path, monkeypatch):
    reworded = '{enforcer} 2>{said}; sed "s/Not read:/hint: unseen/" {said} >&2'
    (log := tmp_path / "log").write_text("damaged\n" + TWO.read_text())
    command = f'{sys.executable} -m enforcer.cli.main "$@" --file {log}'
    programs = {
        "ssh": f'PATH={tmp_path}:$PATH /bin/sh -c "$2"',
        "enforcer": f"cd {ROOT}; {reworded.format(enforcer=command, said=tmp_path / 'said')}; exit 1",
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("ENFORCER_SSH", str(tmp_path / "ssh"))
    daemon.replies = {"who": {"node": "node-1", "nodes": [{"node": "node-2"}]}}
    (fetched,) = fetch(ControlClient(daemon.path), None, tmp_path)
    assert fetched.error == "" and [str(log) in what for what in fetched.unread] == [True]


def test_top_folds_a_waiting_caller_so_that_its_step_fits_80_columns():
    caller = f"19.0 s  mount[4711]  mount /dev/disk/by-id/{DB}, waits for the marks of sdb"
    lines = TopScreen().lines(TopSnapshot("node-1", "", waiting=[caller]), 80, 24)
    assert "waits for the marks of sdb" in " ".join(each.text.strip() for each in lines)
