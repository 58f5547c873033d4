# SPDX-License-Identifier: GPL-2.0-or-later
"""Failovers that a real Pacemaker makes without a quorum, or just after a node's first lease."""

from __future__ import annotations

import json
import os
from pathlib import Path

import lab_pacemaker_files as files
import pytest
from lab_daemons import GatedLab
from lab_leases import Leases
from lab_pacemaker import Lab, Node, loop_device, wait_for

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="needs root"), pytest.mark.timeout(900)]
# The set with the higher score counts, and Pacemaker reads the value in any case.
POLICIES = """<cluster_property_set id="weak" score="1"><nvpair id="w" name="no-quorum-policy" value="stop"/>
</cluster_property_set><cluster_property_set id="strong" score="9">
<nvpair id="policy" name="no-quorum-policy" value="Ignore"/></cluster_property_set></crm_config>"""
GO = "/run/go"


def test_a_pair_that_ignores_the_quorum_fails_over_after_the_fencing_and_not_before(
    tmp_path: Path, root: Path | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "COROSYNC", files.COROSYNC.replace("{two_node}", ""))
    monkeypatch.setattr(files, "CIB", files.CIB.replace("</crm_config>", POLICIES))
    with loop_device(tmp_path) as device, GatedLab(tmp_path, device, count=2, root=root) as lab:

        def status(node: Node) -> tuple[str, bool]:
            found = json.loads(lab.enforcer(node, "status", "--json").stdout)
            return found["cluster"]["detail"], any(each["code"] == "no-quorum" for each in found["findings"])

        active = lab.node(lab.active())
        (standby,) = (node for node in lab.nodes if node is not active)
        lab.protect()
        lab.power.broken = True
        active.cut()
        for node, other in (active, standby), (standby, active):
            said = f"fencing not confirmed for {other.name}"
            wait_for(said, lambda node=node, said=said: said in status(node)[0])
            assert not lab.may_use(node, device) and said in lab.records(node)[-1]["reason"]
            assert status(node)[1]

        active.power_off()
        lab.power.broken = False
        standby.run("stonith_admin", "--fence", active.name)
        wait_for("the failover", lambda: lab.refused() or lab.instance(standby) == ("Started", standby.name))
        assert lab.refused() == [] and lab.records(standby, "permit")
        detail, has_finding = status(standby)
        assert "no quorum needed (1 of 2 votes)" in detail and not has_finding

        standby.run("cibadmin", "--modify", "--xml-text", '<nvpair id="policy" value="freeze"/>')
        detail, has_finding = status(standby)
        assert "refused: no quorum" in detail and has_finding


def test_a_node_that_dies_with_its_first_lease_loses_it_by_the_fencing(three_nodes: Lab) -> None:
    three_nodes.spoilt = True
    victim, heir, _ = three_nodes.nodes
    with Leases(three_nodes) as leases:
        held, waiting = (leases.wanted_by(node, "first", once_there=GO) for node in (victim, heir))
        leases.settle()
        victim.run("touch", GO)
        held.until("granted")
        victim.cut()
        wait_for("the fencing", lambda: victim.name in three_nodes.power.asked)
        heir.run("touch", GO)
        waiting.until("granted", 60)
