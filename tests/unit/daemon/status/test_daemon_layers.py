# SPDX-License-Identifier: GPL-2.0-or-later
"""The verb ``layers``: everything that is known of a device in one answer, whichever layer is silent."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest
from lab_node import ME, PART, SECOND, B, Node, run

from enforcer.cluster.view import ClusterView, NoCluster, Opinion, OpinionKind, Quorum, UseQuery
from enforcer.daemon.status.layers import ObservedMark
from enforcer.daemon.status.layers_verb import LayersVerb
from enforcer.daemon.status.own_devices import OwnDevices
from enforcer.daemon.status.readers import DiskInspection, LayerReader
from enforcer.model import manager_names
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.lease import NodeRecord
from enforcer.storage.usage.scan import Usage, WritingProcess
from enforcer.stores.conflict_board import DoubleUse
from enforcer.util.errors import UsageError
from tools.rig.rounds import no_mount_points

MMP = ObservedMark("ext4-mmp", "node-9\x1b", "its MMP block: mounted on node-9\x1b", moves=True)


class Disks(LayerReader):
    """Finds on each disk what ``signs`` says."""

    def __init__(self, node: Node) -> None:
        super().__init__("node-1", node.disks)
        self.signs: dict[DevNum, DiskInspection] = {}

    async def read_disks(self, devices: Sequence[Device]) -> dict[DevNum, DiskInspection]:
        return {each.dev: self.signs.get(each.dev, DiskInspection()) for each in devices}


@dataclass
class Lab:
    """node-1 as the verb sees it."""

    node: Node
    disks: Disks
    view: ClusterView = field(default_factory=NoCluster)
    conflicts: tuple[DoubleUse, ...] = ()

    def ask(self, **request: object) -> dict[str, Any]:
        session: Any = SimpleNamespace(left_s=lambda: None)
        conflicts: Any = SimpleNamespace(known=self.conflicts)
        own = OwnDevices(self.node.devices, self.node.leases, self.node.tables, session, ME.node)
        verb = LayersVerb(own, self.node.store, self.view, conflicts, self.disks, places=no_mount_points)
        answer: dict[str, Any] = json.loads(json.dumps(run(verb.answer(request))))
        return answer

    def layers(self, *devices: object) -> list[dict[str, Any]]:
        answer = self.ask(devices=[str(dev) for dev in devices])
        assert answer["left_out"] == 0
        found: list[dict[str, Any]] = answer["layers"]
        return found


@pytest.fixture
def lab(node: Node) -> Lab:
    return Lab(node, Disks(node))


def test_every_layer_is_in_the_answer(node: Node, lab: Lab) -> None:
    node.store.hold(B)
    node.used[SECOND] = Usage(mounted_at=["/srv"], writers=[WritingProcess(7, "dd")])
    lab.disks.signs[SECOND] = DiskInspection((MMP,))
    lab.conflicts = (DoubleUse("node-1", "boot-1", B, "sdb is mounted at /srv", ("node-2",)),)
    first, second = lab.layers(SECOND, PART, "9:9")
    it = second if second["name"] == "sdb" else first
    assert it["store"]["leases"][0]["holder"]["node"] == "node-2" and it["enforcerd"] == []
    assert it["kernel"]["state"] == "free" and it["proc"]["writers"] == [{"pid": 7, "comm": "dd"}]
    assert it["disk"]["marks"][0]["owner"] == "node-9\\x1b" and it["disk"]["reservation"] is None
    assert it["cluster"] == {"kind": "none", "quorum": "none", "runs_on": None}
    assert [use["node"] for use in it["conflicts"]] == ["node-1"]
    loud, use, mark = it["disagreements"]
    assert "IN USE ON TWO NODES" in loud and "mounted at /srv here" in use and "being written now" in mark


class Pacemaker(NoCluster):
    """It runs what was asked for on node-2, and has no quorum."""

    name = "pacemaker"

    async def quorum(self) -> Quorum:
        return Quorum.LOST

    async def opinion(self, _use: UseQuery) -> Opinion:
        return Opinion(OpinionKind.OBJECTS, "it runs on node-2", holder="node-2", resource="fs")


def test_the_cluster_manager_is_asked(node: Node, lab: Lab) -> None:
    node.store.hold(B, ME)
    node.count(SECOND, uses=1)
    lab.view = Pacemaker()
    (it,) = lab.layers(SECOND)
    assert it["cluster"] == {"kind": "pacemaker", "quorum": "lost", "runs_on": ["node-2"]}
    assert any("runs it on node-2" in sentence for sentence in it["disagreements"])


def test_the_cluster_manager_may_have_another_name_for_the_holder(node: Node, lab: Lab) -> None:
    node.store.hold(B, ME)
    node.store.seen = (NodeRecord(ME, "", (manager_names.entry(ME.boot_id, "node-2"),), live=True),)
    lab.view = Pacemaker()
    (it,) = lab.layers(SECOND)
    assert it["cluster"]["runs_on"] == ["node-2"] and not any("runs it on" in each for each in it["disagreements"])


def test_a_waiting_or_refused_caller_is_no_use(node: Node, lab: Lab) -> None:
    node.store.hold(B)
    node.count(SECOND, uses=1, unpermitted=1)
    (it,) = lab.layers(SECOND)
    assert it["disagreements"] == [] and it["kernel"]["uses"] == 0
    node.count(SECOND, uses=1)
    (it,) = lab.layers(SECOND)
    assert "IN USE ON TWO NODES" in it["disagreements"][0]


def test_a_silent_store_hides_no_other_layer(node: Node, lab: Lab) -> None:
    node.store.out_of_reach = True
    lab.disks.signs[SECOND] = DiskInspection(unread="Input/output error")
    (it,) = lab.layers(SECOND)
    assert it["store"]["trouble"] == "the lease store did not answer" and it["disagreements"] == []
    assert it["disk"]["unread"] == "Input/output error" and it["kernel"]["state"] == "free"


def test_a_request_without_devices_is_an_error(lab: Lab) -> None:
    with pytest.raises(UsageError):
        lab.ask()
