# SPDX-License-Identifier: GPL-2.0-or-later
"""A real Pacemaker that knows its nodes by their full names, beside real daemons with short host names and etcd."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest
from daemon_node import lun_name
from lab_daemons import POLICY, GatedLab
from lab_leases import STORE, Leases
from lab_pacemaker import Node, loop_device, wait_for

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="needs root"), pytest.mark.timeout(900)]
RULE = f'[[rule]]\nid = "san"\non = ["mount", "write-open"]\nmatch = {{ device = "{lun_name(0)}" }}\nmode = "enforce"\n'


def test_a_fencing_by_the_full_name_frees_the_lease_of_the_short_one(tmp_path: Path, root: Path | None) -> None:
    with (
        loop_device(tmp_path) as device,
        GatedLab(tmp_path, device, count=2, root=root, domain=".example.com") as lab,
        Leases(lab) as etcd,
    ):

        def holders(node: Node) -> list[str]:
            return [x["holder"]["node"] for x in json.loads(lab.enforcer(node, "who", "--json").stdout)["leases"]]

        def findings(node: Node) -> set[str]:
            return {x["code"] for x in json.loads(lab.enforcer(node, "status", "--json").stdout)["findings"]}

        active = lab.node(lab.active())
        (standby,) = (node for node in lab.nodes if node is not active)
        assert active.run("crm_node", "-n").strip() == f"{active.run('uname', '-n').strip()}.example.com"
        for node in lab.nodes:
            lab.start_keeper(node, STORE)
            node.run("mkdir", "-p", "/run/policy.d")
            lab.put(node, POLICY, RULE)
            lab.start_daemon(node, more_settings=STORE)
        wait_for("the lease of the mounted disk", lambda: holders(standby) == [active.host])
        etcd.settle()
        assert [findings(node) for node in lab.nodes] == [set(), set()]

        active.power_off()  # after a cut, either node could fence the other
        wait_for("the failover", lambda: lab.records(standby) or lab.instance(standby) == ("Started", standby.name))
        assert [each["reason"] for each in lab.records(standby)] == []
        assert lab.power.asked == [active.name] and holders(standby) == [standby.host]
