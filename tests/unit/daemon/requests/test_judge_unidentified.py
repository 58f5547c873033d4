# SPDX-License-Identifier: GPL-2.0-or-later
"""A shared disk that each node calls by another name: a request for it is refused, with the reason and the remedy."""

from __future__ import annotations

from dataclasses import replace

from lab_court import Court, mount, refuses
from lab_node import SAN, disk

from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.model.intent import Effect
from enforcer.policy.rules import Match

VDB = disk(DevNum(254, 16), "vdb", ResourceId("node-node-1:vdb"), unidentified="vdb reports no identity")
NAMED = replace(SAN, match=Match(device=("node-node-1:vdb",)))


def test_it_is_refused_before_the_store_is_asked(court: Court) -> None:
    court.node.add(VDB)
    court.rules(NAMED)
    verdict = court.judge(mount(VDB.dev))[1]
    assert refuses(verdict) and verdict.rule == NAMED.id and court.node.store.calls == []
    assert "vdb reports no identity; give it a name in [disks]" in verdict.reason


def test_with_a_store_for_this_node_alone_it_is_leased(court: Court) -> None:
    court.node.devices.other_nodes.alone = True
    court.node.add(VDB)
    court.rules(NAMED)
    assert court.judge(mount(VDB.dev))[1].effect is Effect.PERMIT
    assert set(court.node.store.ours()) == set(VDB.resources)
