# SPDX-License-Identifier: GPL-2.0-or-later
"""Findings as an administrator meets them: in the settings, in ``status``, and in the manual."""

from __future__ import annotations

import re

import pytest
from lab_day import REPLIES, ROOT, answer, enforcer, fits
from lab_peers import GUARDED, record

from enforcer import settings
from enforcer.cli import headline
from enforcer.daemon.health.verbs import _view
from enforcer.health import peers
from enforcer.model.findings import CODES, finding, ranked

WELL = REPLIES["status"] | {"guarded": {"enforce": 2, "audit": 0}, "waiting": []}


def status(*found, accept=()):
    return WELL | {"findings": [each.as_json() for each in ranked(found, accept)]}


def cluster(records):
    me, *_ = peers.peers_of(records)
    return {"node": me.node, **_view(me, [], records, ()), "trouble": ""}


def test_the_manual_lists_every_code_with_its_severity_in_order():
    rows = re.findall(r"^\| `([a-z-]+)` \| (\w+) \|", (ROOT / "docs/findings.md").read_text(), re.MULTILINE)
    assert rows == [(code, each.severity) for code, each in CODES.items()]


@pytest.mark.parametrize("code", CODES)
def test_each_code_has_a_first_line_that_fits_and_promises_no_more_when_it_is_accepted(code):
    plain = headline.of_answer(status(finding(code)))
    accepted = headline.of_answer(status(finding(code), accept=[code]))
    assert plain.verdict == CODES[code].verdict and len(str(plain)) <= 80
    is_chore = plain.verdict == "Protected, but" and CODES[code].severity == "warning"
    assert accepted.verdict == ("Protected" if is_chore else plain.verdict)
    beside = headline.of_answer(status(finding(code), finding("partly-audit"), finding("lease-kept")))
    assert len(str(beside)) <= 80 and not str(beside).startswith("Protected")


def test_an_accepted_subject_leaves_the_others():
    found = ranked([finding("peer-silent", name) for name in ("spare-1", "db-1")], ["peer-silent:spare-*"])
    assert [(each.subject, each.accepted) for each in found] == [("db-1", False), ("spare-1", True)]


@pytest.mark.parametrize(
    ("entry", "said"),
    [("peer-silnet:a", 'Write "peer-silent"'), ("two-writers", "cannot be accepted"), ("", "no code")],
)
def test_a_wrong_code_in_the_settings_is_named_with_its_line_and_stops_no_keeper(entry, said):
    text = f'[findings]\naccept = [\n"alone",\n"{entry}"]\n'
    with pytest.raises(settings.SettingsErrors, match=f"(?s)enforcer.toml:4.*{said}"):
        settings.parse(text, "enforcer.toml")
    assert settings.parse(text, fencing=False).findings.accept == ()
    assert settings.parse("[findings]\naccept = []").findings.accept == ()


@pytest.mark.parametrize(
    ("told", "code", "first"),
    [
        (status(), 0, "ENFORCER OK: Protected: "),
        (status(finding("local-store")), 0, "ENFORCER OK: Local only: "),
        (status(finding("peer-silent", "a|b", "a|b is silent")), 1, "ENFORCER WARNING: Protected here, but"),
        (status(finding("peer-silent"), finding("peer-unguarded")), 2, "ENFORCER CRITICAL: NOT PROTECTED: "),
        (status(finding("peer-unguarded"), accept=["peer-unguarded"]), 0, "ENFORCER OK: NOT PROTECTED: "),
        (WELL | {"version": "0.3.0", "stranded": []}, 1, "ENFORCER WARNING: Protected here, but"),
        (WELL | {"warnings": ["IN USE ON TWO NODES: wwn-a"]}, 2, "ENFORCER CRITICAL: NOT PROTECTED: "),
    ],
)
def test_check_answers_as_a_monitoring_plug_in_and_status_keeps_its_exit_code(daemon, told, code, first):
    daemon.replies = {"status": told}
    said = enforcer("--socket", daemon.path, "status", "--check")
    assert (said.code, said.out[: len(first)], said.out.count("|")) == (code, first, 1)
    assert enforcer("--socket", daemon.path, "status", "--check", "--json").code == code
    assert enforcer("--socket", daemon.path, "status").code == 0


def test_check_is_critical_without_a_daemon_and_unknown_where_that_cannot_answer(daemon, tmp_path):
    assert enforcer("--socket", tmp_path / "none", "status", "--check").code == 2
    daemon.replies = REPLIES
    assert enforcer("--socket", daemon.path, "status", "--check", "--cluster").code == 3
    assert "systemctl restart enforcerd" in enforcer("--socket", daemon.path, "status", "--cluster").err


def test_status_top_and_the_metrics_show_the_same_finding_as_text(daemon):
    found = finding("peer-unguarded", "node-2", "node-2 \x1b[2J can write")
    daemon.replies = REPLIES | {"status": status(found)}
    for words in (["status"], ["top", "--file", ROOT / "docs/day/node-1.jsonl"]):
        said = enforcer("--socket", daemon.path, *words).out
        assert "can write [peer-unguarded]" in said and "\x1b" not in said
    said = enforcer("--socket", daemon.path, "metrics").out
    assert 'enforcer_findings{code="peer-unguarded",severity="critical"} 1' in said


def test_the_view_of_300_nodes_has_a_row_for_each_fits_80_columns_and_ends_with_the_trouble(daemon, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    records = [record(f"storage-node-{n:03}", GUARDED, ttl_s=30.0) for n in range(200)]
    records += [record(f"storage-node-{n}", {"wwn-a": "a"}, policy="q") for n in range(200, 299)]
    records.append(record("storage-node-old", GUARDED, tells=False))
    daemon.replies = {"status": status(), "cluster-status": cluster(records)}
    lines = enforcer("--socket", daemon.path, "status", "--cluster").out.splitlines()
    assert lines[0] == "NOT PROTECTED: 300 nodes (99 critical, 1 unknown, 200 ok)"
    assert max(map(len, lines)) <= 80 and len(lines) < 325
    rows = [line.split() for line in lines[2:302]]
    assert rows[0] == ["storage-node-000", "ok", "0.4.0", "on", "enforce", "p", "30s", "2"]
    assert rows[200][:4] == ["storage-node-old", "unknown", "0.3.0", "?"]
    assert rows[-1][1::3] == [
        "critical",
        "audit",
        "1",
    ]
    assert "and 94 more" in "\n".join(lines[302:])
    fits(answer("status", "--cluster", socket=daemon.path), "status-cluster")
    assert enforcer("--socket", daemon.path, "status", "--cluster", "--check").code == 2


def test_a_silent_store_hides_no_harm():
    told = {"nodes": [], "findings": [finding("two-writers").as_json()], "trouble": "no answer"}
    assert headline.of_cluster(told).verdict == "NOT PROTECTED"
    assert headline.of_cluster(told | {"findings": []}).verdict == "Unknown"


def test_a_cluster_with_an_older_node_is_unknown_whatever_that_sees(daemon):
    told = cluster([record("one", GUARDED), record("two", {"wwn-c": "e"}, tells=False)])
    assert str(headline.of_cluster(told)) == "Unknown: 2 nodes (1 unknown, 1 ok)"
    daemon.replies = {"status": status(), "cluster-status": told}
    assert enforcer("--socket", daemon.path, "status", "--cluster", "--check").code == 3
