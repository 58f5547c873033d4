# SPDX-License-Identifier: GPL-2.0-or-later
"""A peer that does not enforce: while it can open a disk of node-1, both nodes say so."""

from __future__ import annotations

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.ends import GATE_DOWN
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways

pytestmark = pytest.mark.disruptive


def findings(cluster: Cluster, node: Node) -> dict[str, dict]:
    """One of the lab's LUNs has no rule on purpose, and the LUNs that it reserves exist only in some cases."""
    of_the_lab = ("protection-gap", "lun-without-rule", "reservation-without-lun")
    return {each["code"]: each for each in cluster.ask(node, "status")["findings"] if each["code"] not in of_the_lab}


def printed(cluster: Cluster, node: Node, words: str) -> tuple[int, str]:
    outcome = node.run(cluster.cli(words).replace("COLUMNS=110", "COLUMNS=80"), 120)
    print(f"-- {node.name}: enforcer {words}\n{outcome.out}")
    return outcome.rc, " ".join(outcome.out.split())


def test_both_nodes_name_a_peer_in_mode_audit_with_a_rule_that_is_off_and_without_a_gate(
    story: Story, cluster: Cluster
) -> None:
    one, two = cluster.nodes
    lun = cluster.ext4.wwid.replace("naa.", "wwn-0x")
    opens = f"/run/attempt open {two.device(cluster.ext4)}"

    def healthy() -> None:
        pace.until(
            30, lambda: not findings(cluster, one) and not findings(cluster, two), lambda: findings(cluster, one)
        )
        assert not two.run(opens, 60).ok

    def named(why: str) -> None:
        story.works(two, opens)
        pace.until(30, lambda: why in str(findings(cluster, one).get("peer-unguarded")), lambda: findings(cluster, one))
        found = findings(cluster, one)["peer-unguarded"]
        assert found["subject"] == "node-2" and lun in found["disks"]

    def load(policy: str) -> dict[str, dict]:
        two.put("/run/policy.d/10-san.toml", policy)
        answer = cluster.ask(two, "policy-reload")
        assert "findings" in answer, answer
        return {each["code"]: each for each in answer["findings"]}

    story.works(one, f"mount {one.device(cluster.ext4)} {ways.MOUNT_POINT}")
    healthy()
    uses = '["mount", "swap", "write-open", "dm-load", "loop"]'
    off = f'[[rule]]\nid = "slip"\nmode = "off"\non = {uses}\nmatch.device = "{lun}"\n\n[[rule]]'
    slips = {"mode audit": ('"enforce"', '"audit"'), "rule is off": ("[[rule]]", off, 1)}
    for why, slip in slips.items():
        here = load(cluster.policy.replace(*slip))["unguarded-here"]
        assert lun in here["disks"] and "node-1 guards" in here["message"] and why in here["message"]
        named(why)
    assert here["disks"] == [lun], "a disk is named once, whatever other names it has"
    code, said = printed(cluster, one, "status")
    assert code == 0 and said.startswith("NOT PROTECTED: another node") and f"node-2 can write unasked to {lun}" in said
    assert f"{lun}: node-2 can write to it unasked" in printed(cluster, one, f"who {one.device(cluster.ext4)}")[1]
    assert printed(cluster, two, "status --check")[0] == 2
    load(cluster.policy)
    healthy()

    cluster.restarts.expect(two, "enforcerd")
    detached = two.run(GATE_DOWN, 120, check=True).out
    assert "node-2 can write unasked to" in detached and "which node-1 guards" in detached, detached
    named("its gate is detached")
    assert "which node-1 guards" in printed(cluster, two, "status")[1]
    assert " node-2 critical " in printed(cluster, one, "status --cluster")[1]
    cluster.ready(two, daemon=cluster.start_daemon(two))
    healthy()
    story.works(one, f"umount {ways.MOUNT_POINT}")
