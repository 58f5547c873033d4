# SPDX-License-Identifier: GPL-2.0-or-later
"""The shipped example of a Pacemaker group that moves: three nodes, each with the gate in its kernel."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from tools.lab import pace
from tools.lab.cluster import POLICY, Cluster
from tools.lab.machines.images import CHECKOUT
from tools.lab.machines.vm import Node
from tools.lab.servers import pacemaker

EXAMPLE = CHECKOUT / "policy/examples/pacemaker"
RULES = POLICY.replace('deadline = "15s"', 'deadline = "30s"') + (EXAMPLE / "21-web-umount.toml").read_text()
NGINX = """pid /run/nginx.pid;
error_log /var/log/nginx/error.log;
events {}
http {
  server {
    listen 127.0.0.1:8080;
    root /srv/web;
    access_log /srv/web/access.log;
  }
}
"""


def set_up(cluster: Cluster) -> None:
    for node in cluster.nodes:
        node.put("/etc/nginx/nginx.conf", NGINX)
        link = f"/dev/disk/by-id/wwn-0x{cluster.xfs.wwn:x}"
        node.run(
            f"mkdir -p /srv/web /var/{{lib,log}}/nginx /dev/disk/by-id; ln -s {node.device(cluster.xfs)} {link}",
            check=True,
        )
    pacemaker.start(cluster.nodes)
    cluster.nodes[0].run(f"cibadmin -C -o resources -x {EXAMPLE}/group.xml", check=True)
    mounted_on(cluster).run("echo hello > /srv/web/index.html", check=True)


@pytest.fixture(scope="module")
def three(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    with Cluster(request.config.getoption("--kernel"), nodes=3, policy=RULES, ttl_s=60) as made:
        set_up(made)
        yield made


def mounted_on(cluster: Cluster) -> Node:
    """The only node that has it mounted when Pacemaker has nothing more to do."""
    cluster.nodes[0].run("crm_resource --wait", 600, check=True)
    (found,) = [node for node in cluster.nodes if node.run("grep -q ' /srv/web ' /proc/mounts").ok]
    return found


def has_left(cluster: Cluster, node: Node) -> None:
    other = mounted_on(cluster)
    assert other is not node and not node.run("pgrep -x nginx").ok
    page = "busybox wget -qO- http://127.0.0.1:8080/"
    pace.until(30, lambda: other.run(page).out == "hello\n", "the web server does not answer")
    assert cluster.state_of(other, other.device(cluster.xfs))["state"] == "live"
    assert "<failure" not in other.run("crm_mon -1 --output-as=xml", check=True).out


def test_pacemakers_own_umount_moves_nothing(three: Cluster) -> None:
    node = mounted_on(three)
    node.run("crm_resource --resource web --restart --timeout 600", 900, check=True)
    assert "cli-ban" not in node.run("cibadmin --query --scope constraints", check=True).out


def test_enforcer_umount_moves_the_group(three: Cluster) -> None:
    node, command = mounted_on(three), three.cli("umount --migrate --wait 600 --json /srv/web")
    plan = json.loads(node.run(f"{command} --plan", 300, check=True).out)
    node.run(f"{command} --confirm {plan['digest']}", 900, check=True)
    has_left(three, node)


def test_a_plain_umount_moves_the_group(three: Cluster) -> None:
    node = mounted_on(three)
    done = node.run("script -qec 'umount /srv/web' /dev/null", 120)
    if "in time" in done.out:
        raise pace.TooLate(done.out)
    assert done.ok, done
    has_left(three, node)
