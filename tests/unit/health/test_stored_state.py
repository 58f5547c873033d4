# SPDX-License-Identifier: GPL-2.0-or-later
"""A state as 0.4.0 stores it. Later versions must read it, so the sample never changes."""

from __future__ import annotations

import json
from pathlib import Path

from enforcer.health import peers
from enforcer.model.findings import Severity
from enforcer.model.lease import Holder, NodeRecord
from enforcer.model.node_state import FindingSummary, GateState, GuardLevel, LunGuard, NodeState
from enforcer.stores.kubernetes.nodes.guard_modes import Sharer
from enforcer.stores.kubernetes.objects import StoredObject
from enforcer.stores.kubernetes.records import NodeDisk

SPEC = json.loads(Path(__file__).with_name("node_disk_0_4.json").read_text())


def test_the_state_keeps_its_meaning() -> None:
    (peer,) = peers.peers_from_records(
        [NodeRecord(Holder("node-1", "boot-1", "s1"), SPEC["policy"], tuple(SPEC["luns"]), True)]
    )
    guards = {
        "wwn-a": LunGuard(GuardLevel.ENFORCE),
        "wwn-b": LunGuard(GuardLevel.AUDIT),
        "wwn-c": LunGuard(GuardLevel.OFF, ((("p1",), GuardLevel.ENFORCE),)),
    }
    findings = (FindingSummary("lease-kept", Severity.WARNING, 2, False, "wwn-a"),)
    assert peer.state == NodeState("boot-1", GateState.ON, "enforce", 40.0, guards, findings)


def test_the_fields_of_kubernetes_keep_their_meaning() -> None:
    sharer = Sharer.read(NodeDisk.read(StoredObject("NodeDisk", "node-1", 1, {"name": "node-1"}, SPEC)))
    assert sharer.takes == {("wwn-a", "e"), ("wwn-b", "a"), ("wwn-c", "o-5f1c09aa-on")}
    assert sharer.knows == {("wwn-a", "e"), ("wwn-c", "e"), ("wwn-a", "silent"), ("wwn-b", "unknown")}
    assert sharer.misses == ("node-2",)
