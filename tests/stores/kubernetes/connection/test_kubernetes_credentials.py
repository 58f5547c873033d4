# SPDX-License-Identifier: GPL-2.0-or-later
"""A kubelet without a certificate file: exec plug-ins as on EKS and GKE, and tokens."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from lab_asking import play
from lab_kubelet import V1, JoinedNode, Plugin, encoded
from lab_kubernetes import refused
from lab_waiting import in_vain, until

from enforcer.cli.doctor import node_checks
from enforcer.frontend.control_client import ControlClient
from enforcer.model.lease import Holder, LeaseStatus
from enforcer.stores.kubernetes.connection import credentials, exec_plugin
from enforcer.util.errors import EnforcerError, StoreUnavailable

EC2 = "ip-192-0-2-1.ec2.internal"


@pytest.fixture
def node(kubernetes, tmp_path):
    return JoinedNode(tmp_path / "root", kubernetes.plane.url, kubernetes.plane.ca.read_bytes(), b"")


@pytest.fixture
def plugin(tmp_path):
    return Plugin(tmp_path / "root/etc/kubernetes/bin", f"{V1}beta1")


@pytest.fixture
def ahead(monkeypatch):
    """Seconds by which the clock of the credentials is ahead."""
    seconds = [0]
    real = credentials._now_s
    monkeypatch.setattr(credentials, "_now_s", lambda: real() + seconds[0])
    return seconds


def token(cluster, name="node-1"):
    return cluster.plane.tokens[f"system:node:{name}"]


def in_an_hour():
    return f"{datetime.now(UTC) + timedelta(hours=1):%Y-%m-%dT%H:%M:%SZ}"


def doctors_complaints(node):
    found = {each.name: each for each in node_checks.check(node.settings, ControlClient(node.socket))}
    return [found[name].sentence for name in ("certificates", "lease store", "node name") if not found[name].ok]


async def boot(cluster, **proof):
    access = replace(cluster.access_of("node-1"), cert="", key="", **proof)
    cluster.nodes.append(node := await cluster.on_kubernetes(Holder("node-1", "boot-1", "s1"), access))
    return node


@pytest.mark.parametrize("kind", ["exec token", "exec certificate", "token", "tokenFile"])
def test_setup_learns_the_name_from_the_server_and_doctor_reaches_the_store(kubernetes, node, plugin, kind):
    secret = token(kubernetes, EC2)
    plugin.prints(token=secret, expirationTimestamp=in_an_hour())
    if kind == "exec certificate":
        plugin.prints_certificate(kubernetes.plane.kubelet_identity(EC2).read_bytes())
    users = {"token": {"token": secret}, "tokenFile": {"tokenFile": str(node.put("token", f"{secret}\n"))}}
    node.prove_by(users.get(kind, {"exec": {**plugin.table, "args": None, "env": None}}))
    said = node.set_up()
    assert node.chosen().node.name == EC2 and doctors_complaints(node) == []
    public = [text for file, text in node.files().items() if file.stat().st_mode & 0o077 and "enforcer" in file.parts]
    assert not any(secret.encode() in text or b"PRIVATE KEY" in text for text in (said.encode(), *public))
    node.settings.write_text(node.settings.read_text().replace(EC2, "its-host"))
    assert f"its credential is that of system:node:{EC2}" in doctors_complaints(node)[-1]


def test_a_plugin_is_run_as_kubectl_runs_it(kubernetes, node, plugin, monkeypatch):
    plugin.prints(token=token(kubernetes))
    extension = {"name": "client.authentication.k8s.io/exec", "extension": {"audience": ["a", 1]}}
    node.change("    server:", f"    extensions: {json.dumps([extension])}\n    server:")
    more = {"args": ["a b", "", "$HOME"], "env": [{"name": "A", "value": "b=c"}], "provideClusterInfo": True}
    node.prove_by({"exec": {**plugin.table, "command": "bin/get-token", **more}})

    def given():
        return plugin.arguments(), plugin.environment()["A"], json.loads(plugin.environment()["KUBERNETES_EXEC_INFO"])

    kubernetes.plane.kubectl(f"--kubeconfig={node.kubeconfig}", "get", "--raw", "/version")
    by_kubectl = given()
    monkeypatch.setenv("OF_THE_SHELL", "1")
    node.set_up()
    assert given() == by_kubectl and len(plugin.runs()) > 1
    assert by_kubectl[2]["spec"]["cluster"]["certificate-authority-data"] == encoded(kubernetes.plane.ca.read_bytes())
    assert {*plugin.environment()} == {"A", "HOME", "PATH", "KUBERNETES_EXEC_INFO"}


def test_setup_writes_nothing_for_a_plugin_that_fails_or_is_no_kubelets(kubernetes, node, plugin):
    def refusal():
        with pytest.raises(EnforcerError) as caught:
            node.set_up()
        assert caught.value.hint and "kubernetes" not in node.settings.read_text().replace(str(node.root), "")
        return str(caught.value)

    node.prove_by({"exec": plugin.table})
    plugin.does(f"echo no profile for {token(kubernetes)} >&2; exit 255")
    assert refusal().endswith("ended with status 255: no profile for [left out]")
    plugin.prints(token="unknown")
    assert "says 401" in refusal()
    plugin.prints(token=kubernetes.plane.tokens["admin"])
    assert "is that of 'admin', not of system:node:NAME" in refusal()


def test_renewals_and_grants_do_not_wait_for_a_plugin_while_the_old_token_holds(kubernetes, plugin, ahead, monkeypatch):
    monkeypatch.setattr(exec_plugin, "TIMEOUT_S", 600)

    async def scenario(c):
        plugin.prints(token=token(c), expirationTimestamp=in_an_hour())
        one = await boot(c, exec_file=str(plugin.file))
        await one.must_take("a")
        assert len(plugin.runs()) == 1
        plugin.hangs()
        ahead[0] = 1900
        await one.session.renew(budget_s=60)
        await until(lambda: len(plugin.runs()) == 2)
        await one.session.renew(budget_s=60)
        await one.must_take("b")
        assert len(plugin.runs()) == 2
        ahead[0] = 3700
        with pytest.raises(StoreUnavailable, match="the exec plug-in gave no credential"):
            await in_vain(one.store.api.get("/api/v1/nodes/node-1"), lambda: True)

    play(kubernetes, scenario)


def test_a_plugin_that_fails_grants_nothing_and_costs_no_lease(kubernetes, plugin, ahead):
    async def scenario(c):
        plugin.prints(token=token(c), expirationTimestamp=in_an_hour())
        one = await boot(c, exec_file=str(plugin.file))
        two = await c.boot("node-2")
        await one.must_take("a")
        plugin.does("exit 1")
        ahead[0] = 3700
        assert "ended with status 1" in refused(await one.take("b"), LeaseStatus.UNKNOWN)
        assert "node-1" in refused(await two.take("a"))
        plugin.prints(token=token(c))
        ahead[0] += 16
        await one.must_take("b")

    play(kubernetes, scenario)


@pytest.mark.parametrize("kind", ["token", "certificate", "token file"])
def test_a_refused_credential_is_replaced_within_the_request(kubernetes, plugin, ahead, kind):
    file = plugin.place / "token"

    def offer(*, valid):
        file.write_text(token(kubernetes) if valid else "revoked")
        plugin.prints(token=file.read_text())
        if kind == "certificate":
            dates = {} if valid else {"not_after": datetime.now(UTC) - timedelta(days=1)}
            plugin.prints_certificate(kubernetes.plane.kubelet_identity("node-1", **dates).read_bytes())

    async def scenario(c):
        one = await c.boot("node-1")
        proof = {"token_file": str(file)} if kind == "token file" else {"exec_file": str(plugin.file)}
        offer(valid=False)
        assert one.store.api.reconfigure(replace(c.access_of("node-1"), cert="", key="", **proof))
        assert "says 401" in refused(await one.take("a"), LeaseStatus.UNKNOWN)
        offer(valid=True)
        ahead[0] = 16
        await one.session.renew(budget_s=60)
        await one.must_take("a")

    play(kubernetes, scenario)
