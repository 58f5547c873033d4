# SPDX-License-Identifier: GPL-2.0-or-later
"""A webhook for all resources holds up each write. Every refusal names it, and its remedy ends the refusals."""

from __future__ import annotations

import base64
import re
import socket

import pytest
from lab_asking import play
from lab_cluster import until

from enforcer.model.lease import Denied, Granted
from enforcer.stores.kubernetes.connection import api
from enforcer.util.errors import StoreUnavailable
from tools.lab import pace

HOOKS = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations"
EVERYTHING = {"apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"], "operations": ["*"]}


class Webhook:
    """It takes connections, and never answers."""

    def __init__(self, cluster, listener):
        self._cluster = cluster
        self._url = f"https://127.0.0.1:{listener.getsockname()[1]}"

    def register(self, policy, timeout_s):
        hook = {
            "name": "hung.example.org",
            "clientConfig": {
                "url": self._url,
                "caBundle": base64.b64encode(self._cluster.plane.ca.read_bytes()).decode(),
            },
            "rules": [EVERYTHING],
            "failurePolicy": policy,
            "timeoutSeconds": timeout_s,
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
        }
        self._cluster.admin("POST", HOOKS, {"metadata": {"name": "hung"}, "webhooks": [hook]})

    def exempt(self, remedy):
        """Do what a remedy says."""
        (expression,) = re.findall(r"matchCondition of that webhook: (.*)", remedy)
        whole = self._cluster.admin("GET", f"{HOOKS}/hung")
        whole["webhooks"][0]["matchConditions"] = [{"name": "not-mount-enforcer", "expression": expression}]
        self._cluster.admin("PUT", f"{HOOKS}/hung", whole)


@pytest.fixture
def webhook(kubernetes):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield Webhook(kubernetes, listener)
    kubernetes.plane.call("DELETE", f"{HOOKS}/hung")
    probe = {"metadata": {"name": "probe"}}
    pace.until(60, lambda: kubernetes.plane.call("POST", "/api/v1/nodes?dryRun=All", probe)[0] == 201, "it stays")


async def first_refusal(node, budget_s):
    """The server takes a moment to heed a new webhook."""
    for number in range(1000):
        if isinstance(answer := await node.take(f"lun-{number}", budget_s=budget_s), Denied):
            return answer
    raise AssertionError("nothing is refused")


async def granted(node):
    return isinstance(await node.take("b", budget_s=2), Granted)


@pytest.mark.soak
def test_one_that_hangs_stops_grants_although_its_failure_is_ignored(kubernetes, webhook, monkeypatch):
    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        new = await c.boot("node-3", opens=False)
        held = await one.must_take("a")
        for node in (two, new):
            await node.store.readiness.state()  # it creates the NodeDisk, as the first round does
        webhook.register("Ignore", 30)
        remedies = [(await first_refusal(two, 3)).remedy]
        assert c.plane.call("GET", "/readyz") == (200, "ok")

        with monkeypatch.context() as patch:
            patch.setattr(api, "CALL_S", 1.0)
            for call in (api.check(c.access_of("node-2"), "node-2"), new.session.open()):  # doctor, and a keeper
                with pytest.raises(StoreUnavailable) as late:
                    await call
                remedies.append(late.value.hint)
        unopened = await new.take("b")
        assert "no live session" in unopened.reason
        with monkeypatch.context() as patch:  # the renewals have hung for half a ttl
            patch.setattr(two.store.readiness, "join_s", 1)
            patch.setattr(two.store.readiness, "reached_since_ns", lambda: 0)
            unrenewed = await two.take("b", budget_s=3)
        assert "has not renewed" in unrenewed.reason
        for remedy in (*remedies, unopened.remedy, unrenewed.remedy):
            assert "an admission webhook for all resources" in remedy and remedy.endswith(api.EXEMPTION)

        webhook.exempt(remedies[0])
        await until(lambda: granted(two))
        await one.session.renew(budget_s=30)
        assert "node-1" in (await two.take("a")).reason
        await one.give(held.token, "a")
        await two.must_take("a")

    play(kubernetes, scenario)


def test_one_whose_failure_counts_is_named_by_the_server(kubernetes, webhook):
    async def scenario(c):
        one = await c.boot("node-1")
        webhook.register("Fail", 1)
        refusal = await first_refusal(one, 30)
        assert "hung.example.org" in refusal.reason
        webhook.exempt(refusal.remedy)
        await until(lambda: granted(one))

    play(kubernetes, scenario)
