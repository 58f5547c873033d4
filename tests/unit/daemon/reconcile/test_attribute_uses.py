# SPDX-License-Identifier: GPL-2.0-or-later
"""The list of disks in use that a node with the store sqlite keeps with Pacemaker."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from lab_machine import node_of_two
from lab_node import run
from lab_reconciling import Round
from lab_waiting import HANG_S

from enforcer.cluster.pacemaker.node_uses import NodeAttribute, decode
from enforcer.daemon.reconcile import attribute_uses
from enforcer.daemon.reconcile.attribute_uses import AttributeUses
from enforcer.daemon.reconcile.own_uses import OwnUses
from enforcer.kernel import abi
from enforcer.model.disks.disk_facts import UnleasedUse
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.storage.usage.scan import Usage
from tests.unit.daemon.wiring.test_daemon_upgrade import ALL, DRBD, NEW_SDA, SDA
from tools.rig.machine import Machine

USE = UnleasedUse(ResourceId("wwn-b"), system=False)
BELOW_DRBD = DevNum(8, 32)


def published(node, tmp_path, mounted):
    """Return the uses of a node that has this device mounted, and whose DRBD has its disk open."""
    node.there.clear()
    for device in node_of_two(Machine(tmp_path / "machine"), "DISK-1").ids().resolve_all():
        node.add(device)
    node.used[mounted] = Usage(mounted_at=["/srv"])
    node.tables.ledger.put(BELOW_DRBD.to_kernel(), abi.LedgerEntry(uses=1))
    turn = Round(node, tmp_path / "seen.json")
    turn.start()
    node.devices.other_nodes.alone = True
    turn.guard(ALL)
    more = {"root": node.sysfs, "run_dir": tmp_path, "store_device": "", "most_bytes": 9999}
    uses = OwnUses(
        node.devices, node.leases, uncovered=set, deposed=lambda _: False, is_shut_down=lambda _: False, **more
    )

    async def scenario():
        await turn.go(2)
        await uses.scan(same_round=False)
        return {str(use.resource) for use in await uses.scan(same_round=False)}

    return run(scenario())


def test_a_leased_disk_is_published_and_the_disk_below_an_unused_drbd_volume_is_not(node, tmp_path):
    assert published(node, tmp_path, SDA) == {str(NEW_SDA)} and NEW_SDA in node.store.ours()


def test_a_drbd_volume_in_use_is_published(node, tmp_path):
    assert "drbd-r0_0" in published(node, tmp_path, DRBD)


class Attrd(NodeAttribute):
    """It loses the first ``lost`` updates."""

    def __init__(self, lost=0):
        super().__init__("/nonexistent")
        self.lost, self.value, self.updates = lost, "", asyncio.Queue()

    async def values(self, limit_s):
        return {"a name that only Pacemaker has": self.value}

    async def update(self, value, limit_s):
        self.lost -= 1
        if self.lost < 0:
            self.value = value
            self.updates.put_nowait(decode(value))


def publishing(attrd, uses, story):
    async def look(_same_round):
        return frozenset(uses)

    async def scenario():
        publisher = AttributeUses(look, attrd)
        task = asyncio.create_task(publisher.run())
        try:
            async with asyncio.timeout(HANG_S):
                await story(publisher)
        finally:
            task.cancel()
            await publisher.withdraw()

    asyncio.run(scenario())


def test_the_end_of_a_use_is_reported_before_the_next_round(monkeypatch):
    monkeypatch.setattr(attribute_uses, "ROUND_S", 10 * HANG_S)
    attrd, uses = Attrd(), {USE}

    async def story(publisher):
        assert await attrd.updates.get() == {USE.resource}
        uses.clear()
        publisher.on_kernel_event(SimpleNamespace(kind=abi.EventKind.USE_END))
        assert await attrd.updates.get() == set()

    publishing(attrd, uses, story)


@pytest.mark.parametrize("lost", [1, 3])
def test_a_lost_update_is_sent_again_and_one_that_arrived_is_not(monkeypatch, lost):
    monkeypatch.setattr(attribute_uses, "ROUND_S", 0.01)
    monkeypatch.setattr(attribute_uses, "CHECK_S", 0.01)
    attrd = Attrd(lost)

    async def story(_):
        assert await attrd.updates.get() == {USE.resource}
        await asyncio.sleep(0.4)
        assert attrd.updates.empty()

    publishing(attrd, {USE}, story)
