# SPDX-License-Identifier: GPL-2.0-or-later
"""A renewal has the priority level of the kubelet's own Lease, and a node's other requests do not."""

from __future__ import annotations

import http.client
import ssl

from lab_asking import play
from lab_kubernetes import sweep

from enforcer.stores.kubernetes.connection.api import ROOT
from tools.lab import pace

LEASE = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/node-1"


def test_every_request_of_a_renewal_has_the_level_of_the_kubelets_lease(kubernetes):
    plane = kubernetes.plane
    renewal = set()
    others = set()

    async def scenario(c):
        node = await c.boot("node-1", opens=False)
        wire = c.wire(node)
        await node.session.open()
        await node.session.renew(budget_s=30)
        renewal.update(wire.requests)
        await node.give((await node.must_take("a")).token, "a")
        await sweep(node)
        others.update(set(wire.requests) - renewal)

    play(kubernetes, scenario)
    tls = ssl.create_default_context(cafile=plane.ca)
    tls.load_cert_chain(plane.kubelet_identity("node-1"))

    def level(method, path):
        """The server chooses it before it reads the body, so a request without one changes nothing."""
        line = http.client.HTTPSConnection("127.0.0.1", plane.port, context=tls, timeout=60)
        try:
            line.request(method, path)
            return line.getresponse().headers["X-Kubernetes-PF-PriorityLevel-UID"]
        finally:
            line.close()

    high = kubernetes.admin("GET", "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations/node-high")
    kubelets = level("PUT", LEASE)
    assert kubelets == high["metadata"]["uid"]
    assert {method for method, _ in renewal} == {"GET", "POST", "PUT"}
    pace.until(30, lambda: all(level(*request) == kubelets for request in renewal), "a renewal has a lower level")
    assert any(path.startswith(f"{ROOT}/nodesessions?") for _, path in others)
    assert [request for request in others if level(*request) in (kubelets, None)] == []
