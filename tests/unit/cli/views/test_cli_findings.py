# SPDX-License-Identifier: GPL-2.0-or-later
"""Findings as an administrator meets them: in the settings, in ``status``, and in the manual."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest
from lab_day import ONE, REPLIES, answer, enforcer, fits
from lab_peers import GUARDED, record

from enforcer import settings
from enforcer.cli.views import headline
from enforcer.daemon.health.verbs import _cluster_status
from enforcer.health import peers
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.findings import CODES, finding, rank_findings
from enforcer.model.lease import HeldLease, Holder, Lease, Liveness
from enforcer.model.node_state import GateState
from tools.site import findings as entries

WELL = REPLIES["status"] | {"guarded": {"enforce": 2, "audit": 0}, "waiting": []}


def status(*found, accept=()):
    return WELL | {"findings": [each.as_json() for each in rank_findings(found, accept)]}


def cluster(records, *leases, store="etcd"):
    me, *_ = peers.peers_from_records(records)
    return {
        "node": me.node,
        **_cluster_status(me, [], records, (), leases, store, lambda _: "2026-03-01T03:00:00Z"),
        "trouble": "",
    }


def test_the_manual_has_the_current_entry_of_every_code():
    page = entries.PAGE.read_text()
    assert re.findall(r"^### (.*)", page, re.MULTILINE) == list(CODES)
    assert page == entries.current(page), "run: .venv/bin/python -m tools.site.findings"
    outdated = page.replace("**Critical:**", "**Info:**")
    assert outdated != page and entries.current(outdated) == page


@pytest.mark.parametrize("code", CODES)
def test_each_code_has_a_first_line_that_fits_and_promises_no_more_when_it_is_accepted(code):
    plain = headline.node_headline(status(finding(code)))
    accepted = headline.node_headline(status(finding(code), accept=[code]))
    assert plain.verdict == CODES[code].verdict and len(str(plain)) <= 80
    is_chore = plain.verdict == "Protected, but" and CODES[code].severity != "critical"
    assert accepted.verdict == ("Protected" if is_chore else plain.verdict)
    beside = headline.node_headline(status(finding(code), finding("partly-audit"), finding("lease-kept")))
    assert len(str(beside)) <= 80 and not str(beside).startswith("Protected")


def test_an_accepted_subject_leaves_the_others():
    found = rank_findings([finding("peer-silent", name) for name in ("spare-1", "db-1")], ["peer-silent:spare-*"])
    assert [(each.subject, each.accepted) for each in found] == [("db-1", False), ("spare-1", True)]


@pytest.mark.parametrize(
    ("entry", "said"),
    [("peer-silnet:a", 'Write "peer-silent"'), ("two-writers", "cannot be accepted"), ("", "not a finding code")],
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
        ({key: WELL[key] for key in WELL.keys() - {"findings"}}, 1, "ENFORCER WARNING: Unknown"),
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
    daemon.replies = {"cluster-status": {"ok": False, "error": "the store did not answer"}}
    assert enforcer("--socket", daemon.path, "status", "--check", "--cluster").code == 3


def test_status_top_and_the_metrics_show_the_same_finding_as_text(daemon):
    found = finding("peer-unguarded", "node-2", "node-2 \x1b[2J can write")
    daemon.replies = REPLIES | {"status": status(found)}
    for words in (["status"], ["top", "--file", ONE]):
        said = enforcer("--socket", daemon.path, *words).out
        assert "can write [peer-unguarded]" in said and "\x1b" not in said
    said = enforcer("--socket", daemon.path, "metrics").out
    assert 'enforcer_findings{code="peer-unguarded",severity="critical"} 1' in said


def test_the_view_of_300_nodes_has_a_row_for_each_fits_80_columns_and_ends_with_problems(daemon, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    records = [record(f"storage-node-{n:03}", GUARDED, ttl_s=30.0) for n in range(200)]
    records += [record(f"storage-node-{n}", {"wwn-a": "a"}, policy="q") for n in range(200, 299)]
    records.append(record("storage-node-old", GUARDED, tells=False))
    daemon.replies = {"status": status(), "cluster-status": cluster(records)}
    lines = enforcer("--socket", daemon.path, "status", "--cluster").out.splitlines()
    assert lines[0] == "NOT PROTECTED: 300 nodes (99 critical, 1 unknown, 200 ok)"
    assert max(map(len, lines)) <= 80 and len(lines) < 325
    rows = [line.split() for line in lines[2:302]]
    assert rows[0] == ["storage-node-000", "ok", "0.6.0", "on", "enforce", "p", "30s", "2"]
    assert rows[200][:4] == ["storage-node-old", "unknown", "0.6.0", "?"]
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
    assert headline.cluster_headline(told).verdict == "NOT PROTECTED"
    assert headline.cluster_headline(told | {"findings": []}).verdict == "Unknown"


def test_a_cluster_with_an_older_node_is_unknown_whatever_that_sees(daemon):
    told = cluster([record("one", GUARDED), record("two", {"wwn-c": "e"}, tells=False)])
    assert str(headline.cluster_headline(told)) == "Unknown: 2 nodes (1 unknown, 1 ok)"
    daemon.replies = {"status": status(), "cluster-status": told}
    assert enforcer("--socket", daemon.path, "status", "--cluster", "--check").code == 3


def held(lun, node, liveness):
    token = int(lun.removeprefix("wwn-"), 16) + 1  # leases of one token and mount point are one use
    lease = Lease(ResourceId(lun), Mode.EX, Holder(node, "b" * 36, "s"), token, "", facts={"target": "/srv"})
    return HeldLease(lease, liveness)


def screen(daemon, told):
    daemon.replies = {"status": status(), "cluster-status": told}
    fits(answer("status", "--cluster", socket=daemon.path), "status-cluster")
    return enforcer("--socket", daemon.path, "status", "--cluster").out.splitlines()


ONE_SILENT = [record("one", GUARDED), record("two", GUARDED, live=False)]


@pytest.mark.parametrize("code", [code for code in CODES if code != "stranded"])
def test_only_two_writers_keeps_a_stranded_disk_from_the_first_line_and_no_verdict_gets_milder(code):
    line = str(headline.node_headline(status(finding(code), finding("stranded"))))
    assert line.startswith(CODES[code].verdict) and ("stranded" in line) == (code != "two-writers")


@pytest.mark.parametrize(
    ("store", "liveness", "command"),
    [
        ("etcd", Liveness.STRANDED, f"enforcer fence confirm two --boot-id {'b' * 36}"),
        (
            "kubernetes",
            Liveness.LIVE,
            "kubectl taint node two node.kubernetes.io/out-of-service=nodeshutdown:NoExecute",
        ),
    ],
)
def test_the_screen_with_a_dead_holder_leads_to_one_whole_command(daemon, monkeypatch, store, liveness, command):
    monkeypatch.setenv("COLUMNS", "72")
    leases = [*(held(f"wwn-{n}", "one", Liveness.LIVE) for n in range(30)), held("wwn-a", "two", liveness)]
    lines = screen(daemon, cluster(ONE_SILENT, *leases, store=store))
    assert "stranded" in lines[0] and lines[4].startswith("two was last heard at 2026-0")
    assert lines[7].split() == ["wwn-a", "two", "stranded", "?", "/srv"]
    assert "and 11 more, which enforcer who lists" in lines
    first = next(at for at, line in enumerate(lines) if line.startswith("!"))
    assert lines[first + 1 : first + 3] == ["  remedy: make sure that two is off, and only then:", f"  {command}"]
    assert "retire" not in "".join(lines)


def test_the_holders_of_a_released_daemon_are_shown_with_their_uses(daemon):
    leases = [{"resource": f"wwn-{x}", "node": "one", "liveness": "live", "use": "qemu"} for x in "ab"]
    lines = screen(daemon, cluster(ONE_SILENT) | {"leases": leases, "more_leases": 7})
    assert [line.split() for line in lines[7:9]] == [[f"wwn-{x}", "one", "held", "?", "qemu"] for x in "ab"]
    assert lines[9] == "7 further leases are not counted here"


def test_a_lease_that_time_has_freed_is_not_called_silent_and_its_holder_is_retired_after_a_confirmation(daemon):
    told = cluster(ONE_SILENT, held("wwn-a", "two", Liveness.SILENT))
    lines = screen(daemon, told)
    assert told["leases"][0]["liveness"] == "silent" and lines[7].split()[2] == "expired"
    assert "fence confirm two" in lines[-2] and lines[-1].endswith("enforcer node retire two")


def test_the_row_of_a_node_without_the_package_says_so_and_no_remedy_needs_the_package(daemon):
    lines = screen(
        daemon, cluster([ONE_SILENT[0], record("two", GUARDED, live=False, gate=GateState.OFF, removed=True)])
    )
    assert lines[3].split()[3:5] == ["removed", "-"] and lines[0].startswith("NOT PROTECTED")
    assert "enforcerd" not in "".join(lines) and "enforcer node retire two" in lines[-1]


def test_each_list_of_findings_that_is_cut_says_so(daemon):
    found = [finding("peer-silent", f"node-{n}", disks=map(str, range(103))) for n in range(25)]
    daemon.replies = REPLIES | {"status": status(*found)}
    for more, *words in (
        (20, "status"),
        (5, "status", "--check"),
        (22, "top", "--file", ONE),
    ):
        assert f"and {more} more" in enforcer("--socket", daemon.path, *words).out
    assert found[0].as_json()["more_disks"] == 3


@pytest.mark.parametrize(
    ("entry", "accepts"), [("peer-silent:", False), ("peer-silent: ", False), ("peer-silent : a", True)]
)
def test_an_empty_subject_accepts_no_node_and_blanks_do_not_count(entry, accepts):
    assert rank_findings([finding("peer-silent", "a")], [entry])[0].accepted == accepts


def test_a_peer_with_a_damaged_record_is_not_advised_to_upgrade():
    (found,) = cluster([ONE_SILENT[0], replace(record("two", GUARDED, tells=False), damaged="seen/two")])["findings"]
    assert "seen/two" in found["message"] and "upgrade" not in found["remedy"]
