# SPDX-License-Identifier: GPL-2.0-or-later
"""The shipped alerts, judged by Prometheus' own promtool, on the metrics of real daemons."""

import json
import subprocess
from pathlib import Path

import pytest

from enforcer.cli.main import main
from enforcer.frontend.control_client import ControlClient
from enforcer.model.findings import CODES, Severity, finding
from tools.lab.debian_programs import this_machine
from tools.lab.unpacked import unpacked
from tools.simulation import runs
from tools.simulation.play import READY_S
from tools.simulation.scheduler import sleep
from tools.simulation.storage import Setup

ALERTS = Path(__file__).parents[3] / "docs/monitoring/alerts.yml"
FIRING = 'count by (alertname) (ALERTS{alertstate="firing", alertname!="EnforcerFiguresOld"})'


def _peer_goes_to_audit(site):
    def ask(node, verb):
        told = {}
        node.boot.users.spawn(lambda: told.update(node.boot.verb(verb)["data"])).join()
        return told

    one, two = site.nodes
    sleep(2 * READY_S)
    healthy = ask(one, "status")
    policy = two.place / "policy.d/50-san.toml"
    policy.write_text(policy.read_text() + '\n[defaults]\nmode = "audit"')
    ask(two, "policy-reload")
    sleep(2 * READY_S)
    return healthy, ask(one, "status")


@pytest.fixture(scope="module")
def statuses():
    result = runs.run(_peer_goes_to_audit, Setup())
    assert not result.complaints
    return result.told


@pytest.fixture
def series(monkeypatch, capsys):
    def of(status):
        monkeypatch.setattr(ControlClient, "ask", lambda _, verb, *more: status if verb == "status" else {})
        assert main(["metrics", "--json"]) == 0
        return [(x["name"], x["labels"], x["value"]) for x in json.loads(capsys.readouterr().out)["samples"]]

    return of


def case(name, samples, *alerts):
    """After 20 minutes of these samples, exactly these alerts fire."""

    def named(metric, labels):
        return metric + "{" + ",".join(f'{key}="{value}"' for key, value in {**labels, "instance": "a"}.items()) + "}"

    firing = [{"labels": f'{{alertname="{alert}"}}', "value": 1} for alert in alerts]
    return {
        "name": name,
        "interval": "1m",
        "input_series": [{"series": named(metric, labels), "values": f"{x:f}+0x20"} for metric, labels, x in samples],
        "promql_expr_test": [{"expr": FIRING, "eval_time": "20m", "exp_samples": firing}],
    }


def promtool(tmp_path, *cases):
    program = unpacked("prometheus" if this_machine() == "bookworm" else "promtool") / "usr/bin/promtool"
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": [str(ALERTS)], "tests": cases}))
    done = subprocess.run([program, "test", "rules", tmp_path / "test.yml"], capture_output=True, text=True)
    assert done.returncode == 0 and "SUCCESS" in done.stdout, done.stdout + done.stderr


def test_an_alert_fires_for_a_peer_that_does_not_enforce_unless_that_is_accepted(statuses, series, tmp_path):
    healthy, beside_audit = statuses
    accepted = beside_audit | {"findings": [each | {"accepted": True} for each in beside_audit["findings"]]}
    promtool(
        tmp_path,
        case("healthy", series(healthy)),
        case("a peer in mode audit", series(beside_audit), "EnforcerPeerNotEnforcing"),
        case("accepted", series(accepted)),
    )


def test_each_finding_that_needs_attention_fires_one_alert(statuses, series, tmp_path):
    own = {
        "two-writers": "EnforcerDeviceOnTwoNodes",
        "peer-unguarded": "EnforcerPeerNotEnforcing",
        "wrong-path": "EnforcerWrongPath",
        "store-unreachable": "EnforcerStoreSilent",
        "stranded": "EnforcerLeaseStranded",
        "lease-kept": "EnforcerLeaseKept",
    }
    others = {Severity.CRITICAL: ["EnforcerCriticalFinding"], Severity.WARNING: ["EnforcerFinding"], Severity.INFO: []}
    cases = []
    for code, known in CODES.items():
        samples = series(statuses[0] | {"findings": [finding(code).as_json()]})
        cases.append(case(code, samples, *([own[code]] if code in own else others[known.severity])))
    promtool(tmp_path, *cases)


def test_the_alerts_still_fire_for_a_node_that_reports_no_findings(tmp_path):
    old = {
        "EnforcerDeviceOnTwoNodes": ("enforcer_conflicts", {}, 1),
        "EnforcerWrongPath": ("enforcer_wrong_paths", {}, 1),
        "EnforcerStoreSilent": ("enforcer_store_reachable", {}, 0),
        "EnforcerLeaseStranded": ("enforcer_cluster_leases", {"liveness": "stranded"}, 1),
        "EnforcerLeaseKept": ("enforcer_leases_kept", {"cause": "claimed"}, 1),
    }
    promtool(tmp_path, case("0.3.0", old.values(), *old))
