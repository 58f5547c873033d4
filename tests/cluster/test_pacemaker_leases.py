# SPDX-License-Identifier: GPL-2.0-or-later
"""A real Pacemaker orders on a lease: it is held where the cluster has started it, and moves with it."""

from __future__ import annotations

import os
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab_cluster import serve
from lab_lease_nodes import Node
from lab_pacemaker import Lab, wait_for

from enforcer.client import Client

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="needs root"), pytest.mark.timeout(900)]
VIP = """<primitive id="vip" class="ocf" provider="enforcer" type="lease">
  <instance_attributes id="vip-i"><nvpair id="vip-n" name="name" value="vip web"/></instance_attributes>
  <operations><op id="vip-m" name="monitor" interval="1s" timeout="60s"/>
    <op id="vip-s" name="start" interval="0" timeout="60s"/></operations>
</primitive>"""


@pytest.fixture
def leasing(three_nodes: Lab, tmp_path: Path) -> Iterator[dict[str, Node]]:
    """The daemons of each node. They run beside it, and it finds their socket where it always is."""
    server, cluster = serve(tmp_path), uuid.uuid4().hex
    nodes = {each.name: Node(each.name, tmp_path / each.name, cluster, server.url) for each in three_nodes.nodes}
    for each in three_nodes.nodes:
        each.run("mkdir", "-p", "/run/enforcer")
        each.run("ln", "-sfn", str(nodes[each.name].socket), "/run/enforcer/control.sock")
    yield nodes
    for node in nodes.values():
        node.end()
    server.kill()


def test_the_lease_is_where_the_cluster_has_started_it(three_nodes: Lab, leasing: dict[str, Node]) -> None:
    any_node = three_nodes.nodes[0]

    def where() -> str:
        role, name = three_nodes.instance(any_node, "vip")
        return name if role == "Started" else ""

    def holders() -> list[str]:
        return [lease["holder"]["node"] for lease in Client(str(leasing["ha1"].socket)).leases()]

    with three_nodes.resources(VIP, "vip"):
        first = where()
        assert holders() == [first]
        any_node.run("crm_resource", "-r", "vip", "--move")
        wait_for("the lease has moved", lambda: where() not in ("", first) and holders() == [where()])
        second = where()
        any_node.run("crm_resource", "-r", "vip", "--clear")
        Client(str(leasing[second].socket)).ask("lease-release", name="vip web")
        wait_for("Pacemaker notices that it is gone, and takes it again", lambda: where() and holders() == [where()])
    assert holders() == []
