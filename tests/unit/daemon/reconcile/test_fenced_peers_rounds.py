# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk that only fenced nodes see stays leased from round to round."""

from __future__ import annotations

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from enforcer.daemon.devices.peers.other_nodes import OtherNodes
from enforcer.daemon.reconcile.fenced_peers import FencedPeers
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.fenced_nodes import FencedNodes
from enforcer.policy import parse
from enforcer.policy.engine import decide_guard

LUN = "wwn-0x5000c50015ea71ac"
DISK = Device(DevNum(8, 16), "sdb", (ResourceId(LUN),), (LUN,))
RULE = f'[[rule]]\nid = "x"\nmatch.device = "{LUN}"\n'


@pytest.mark.parametrize(
    ("text", "is_asked_for"),
    [
        (f'{RULE}on = ["mount"]\n', True),
        (f'{RULE}on = ["swap"]\nverdict = "refuse"\n', True),
        (f'[defaults]\nmulti_attached = "audit"\n{RULE}on = ["mount"]\n', True),
        (f'{RULE}on = ["mount", "swap", "write-open", "dm-load", "loop"]\n', False),
    ],
)
def test_the_store_is_asked_for_fencings_whenever_a_rule_leaves_some_use_to_the_default(tmp_path, text, is_asked_for):
    (tmp_path / "10-a.toml").write_text(text)
    policy, others = parse.load([tmp_path]), OtherNodes(unknown=False, alone=False)
    others.update({LUN: frozenset({"dead"})}, others.names)
    catalogue = SimpleNamespace(changes=0, guarding_changes=0, known={}, numbers_on=lambda _: [DISK.dev])

    async def judge_again(numbers):
        for dev in numbers:
            facts = others.facts(DISK, "")
            catalogue.known[dev] = SimpleNamespace(device=DISK, facts=facts, guarding=decide_guard(policy, DISK, facts))
            catalogue.guarding_changes += 1

    async def scenario():
        classifier = SimpleNamespace(reclassify=judge_again)
        devices = SimpleNamespace(catalogue=catalogue, other_nodes=others, classifier=classifier)
        select = partial(asyncio.sleep, 0)
        rounds = FencedPeers(devices, SimpleNamespace(now=policy), tuple, select, select, 0)
        await judge_again([DISK.dev])
        for _ in range(3):
            await rounds.on_leases(())
            assert isinstance(others.seen_by(DISK), FencedNodes) == is_asked_for

    asyncio.run(scenario())
