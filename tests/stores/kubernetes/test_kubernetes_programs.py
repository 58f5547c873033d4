# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeper, daemon and command line on the Kubernetes store, as processes without a kernel. They lease names."""

from __future__ import annotations

import json
import re
import subprocess
import sys

import pytest
from lab_groups import make_group
from lab_kubelet import Plugin
from lab_lease_nodes import SETTINGS, Node
from lab_waiting import LONG_S

from enforcer.frontend.control_client import ControlClient
from enforcer.node import identity
from enforcer.stores.kubernetes.nodes.node_label import LABEL
from tools.lab import pace


def until(true, what):
    pace.until(LONG_S, true, what, every_s=0.5)  # the daemons change only with their rounds


@pytest.fixture
def boot(kubernetes, tmp_path):
    make_group().rmdir()
    nodes = []

    def booted(name, plugin=None):
        pem = kubernetes.plane.kubelet_identity(name)
        proof = f'exec_file = "{plugin.file}"' if plugin else f'cert = "{pem}"\nkey = "{pem}"'
        store = f'kind = "kubernetes"\nca = "{kubernetes.plane.ca}"\n{proof}\nendpoints = ["https:'
        settings = re.sub(r'(?s)kind = "etcd".*?"http:', store, SETTINGS)
        nodes.append(Node(name, tmp_path / name, "", kubernetes.plane.url, "0s", settings))
        return nodes[-1]

    yield booted
    for node in nodes:
        node.end()


def enforcer(node, *arguments):
    command = [sys.executable, "-m", "enforcer.cli.main", "--socket", str(node.socket), *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def store_of(node):
    """Polling with the command line would start a Python for each look."""
    return ControlClient(node.socket).ask("status")["store"]


@pytest.mark.soak
def test_a_store_that_was_emptied_is_stopped_and_rebuilt_and_the_holder_runs_on(kubernetes, boot, tmp_path):
    plugin = Plugin(tmp_path / "plugin")  # node-2 has no certificate, as on EKS
    plugin.prints(token=kubernetes.plane.tokens["system:node:node-2"])
    kubernetes.register("node-2", identity.boot_id())
    one, two = boot("node-1"), boot("node-2", plugin)
    until(lambda: not store_of(one).get("joining") and not store_of(two).get("joining"), "the nodes do not join")
    until(lambda: LABEL in kubernetes.admin("GET", "/api/v1/nodes/node-2")["metadata"].get("labels", ()), "no label")
    one.run("job")
    until(one.writes, "the command does not start")
    for node, leases in ((one, 1), (two, 0)):  # no node lists the leases of the whole cluster for its metrics
        wanted = f'enforcer_cluster_leases{{liveness="live"}} {leases}\n'
        until(lambda node=node, wanted=wanted: wanted in enforcer(node, "metrics").stdout, wanted)
    kubernetes.plane.wipe()
    until(lambda: store_of(one).get("stopped") and store_of(two).get("stopped"), "the store is not stopped")
    assert json.loads(enforcer(one, "status", "--json").stdout)["store"]["stopped"]
    assert "is stopped" in enforcer(two, "lease", "run", "job", "--", "true").stderr
    done = enforcer(two, "store", "rebuild")
    assert "node-1 has reported 1 lease\n" in done.stdout, done
    until(lambda: store_of(one)["reachable"] and store_of(two)["reachable"], "the store does not grant again")
    assert "node-1" in enforcer(two, "lease", "run", "job", "--", "true").stderr
    assert enforcer(two, "lease", "run", "another", "--", "true").returncode == 0
    assert one.writes()
    assert len(plugin.runs()) == 2  # for keeper and daemon
