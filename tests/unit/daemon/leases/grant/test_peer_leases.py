# SPDX-License-Identifier: GPL-2.0-or-later
"""What this node knows of the leases of all others, of which a large cluster has many."""

from __future__ import annotations

import asyncio

from lab_node import OTHER, run

from enforcer.daemon.base.batches import BATCH_SIZE
from enforcer.daemon.leases.grant.peer_leases import PeerLeases
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import HeldLease, Lease, Liveness


class Ours(set[ResourceId]):
    """What this node holds, and how often somebody has asked for it since the loop had its turn."""

    asked = 0

    def __contains__(self, resource: object) -> bool:
        self.asked += 1
        return super().__contains__(resource)


def test_waiting_tasks_get_to_run_while_all_leases_of_a_cluster_are_compared() -> None:
    leases = [
        HeldLease(Lease(ResourceId(f"wwn-{number}"), Mode.EX, OTHER, number + 1, ""), Liveness.LIVE)
        for number in range(20 * BATCH_SIZE)
    ]
    ours, steps = Ours(), list[int]()

    async def wait_for_turns() -> None:
        while True:
            steps.append(ours.asked)
            ours.asked = 0
            await asyncio.sleep(0)

    async def scenario() -> None:
        waiting, others = asyncio.create_task(wait_for_turns()), PeerLeases()
        changed = [lun async for lun, _ in others.replace(leases, ours)]
        assert len(changed) == len(leases)
        assert [lun async for lun, _ in others.replace(leases, ours)] == []
        waiting.cancel()

    run(scenario())
    assert sum(steps) >= len(leases) and max(steps) <= BATCH_SIZE
