# SPDX-License-Identifier: GPL-2.0-or-later
"""The next daemon goes on with the leases of the one before it, under the same tokens."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from lab_node import A2, ME, PART2, SECOND, B, Node, run
from lab_waiting import until

from enforcer.kernel.abi import GuardState
from enforcer.model.disks.resource import DevNum
from enforcer.storage.reservations.keys import key_of_node
from enforcer.util.errors import StoreUnavailable
from tools.rig.array import Array, ScsiPath


def test_the_next_daemon_goes_on(node: Node) -> None:
    async def scenario() -> None:
        old = node.store.hold(A2, replace(ME, boot_id="boot-0"))
        mine = node.store.hold(B, replace(ME, session="session-0"))
        node.count(SECOND, uses=1)  # mounted all the time
        node.count(SECOND, uses=1)
        told = [sentence for sentence, _ in await node.leases.adopt_with_facts()]
        assert len(told) == 2 and str(A2) in told[0] and f"token {mine.token}" in told[1]
        assert old not in node.store.records.values()
        assert node.held() == {B: (mine.token, "live")} and node.entry(SECOND).token == mine.token
        assert node.state(SECOND) is GuardState.LIVE and node.state(PART2) is GuardState.FREE
        assert await node.leases.adopt_with_facts() == [] and node.held()[B][0] == mine.token

    run(scenario())


@pytest.mark.parametrize("is_used", [False, True])
def test_an_unused_lease_of_a_dead_daemon_admits_nobody_before_the_cached_blocks_have_gone(node, is_used) -> None:
    """That daemon may have died just after the store had made a shared lease exclusive."""

    async def scenario() -> None:
        node.store.hold(B, replace(ME, session="session-0"))
        node.count(SECOND, uses=int(is_used))
        await node.leases.adopt_with_facts()
        assert (node.state(SECOND) is GuardState.LIVE) == is_used
        await node.take(node.there[SECOND])
        assert [dev for dev, _ in node.dropped] == ([] if is_used else [SECOND])

    run(scenario())


@pytest.mark.parametrize("taken_again", [False, True])
def test_what_was_released_since_the_store_listed_it_is_not_taken_up(node: Node, taken_again: bool) -> None:
    """Leases are taken up beside other work. Who asks meanwhile is served, and then another node may be."""
    node.store.hold(B, ME)

    async def asked_for(call: str) -> None:
        if call == "adopt done":
            node.store.during = None
            await node.hold(node.there[SECOND])
            await node.leases.releaser.release_unused()
            assert B not in node.store.ours()
            if taken_again:
                await node.take(node.there[SECOND])
            else:
                node.store.hold(B)

    async def scenario() -> None:
        node.store.during = asked_for
        assert await node.leases.adopt_with_facts() == []
        assert node.held().keys() == node.store.ours().keys()
        assert node.state(SECOND) is (GuardState.LIVE if taken_again else GuardState.FREE)

    run(scenario())


def test_what_an_earlier_boot_reserved_is_ended_when_its_lun_appears(node: Node) -> None:
    """The store forgets that boot's lease at once; the disk may come later, and with it what keeps others out."""
    lease = node.store.hold(B, replace(ME, boot_id="boot-0"))
    storage = Array({"node-1": key_of_node(ME.node) | lease.token})
    node.disks.targets[SECOND] = ScsiPath(storage, "node-1")

    async def scenario() -> None:
        node.leases._ledger.reservations = node.reservations("wwn-*")
        later = node.there.pop(SECOND)
        node.devices.scanner.scan_all_blocking()
        await node.leases.adopt_with_facts()
        running = asyncio.create_task(node.leases.releaser.run())
        await asyncio.sleep(0.1)
        assert storage.keys
        node.add(later)

        def ended() -> bool:
            node.leases.on_use_ended(DevNum(0, 0))
            return not storage.keys

        await until(ended)
        running.cancel()

    run(scenario())


def test_adoption_without_a_store_is_reported(node: Node) -> None:
    node.store.out_of_reach = True
    with pytest.raises(StoreUnavailable):
        run(node.leases.adopt_with_facts())
    assert node.held() == {}
