# SPDX-License-Identifier: GPL-2.0-or-later
"""A node's state takes 1 KiB at most of the record area, gives way to all else, and ends with its boot."""

from __future__ import annotations

import json
from contextlib import nullcontext
from pathlib import Path

import pytest
from lab_sanlock import BODY_BYTES, Disk, SanlockHosts
from lab_states import entries
from test_sanlock_store import holder, must_take, play

from enforcer.health import peers
from enforcer.model.node_state import GuardLevel, LunGuard
from enforcer.stores.sanlock import states
from enforcer.stores.sanlock.area import RecordArea
from enforcer.stores.sanlock.client import SanlockDaemon
from enforcer.stores.sanlock.records import load
from enforcer.stores.sanlock.store import SanlockStore
from tools.rig.stores import make_sanlock_store

pytestmark = pytest.mark.thorough


async def known(store: SanlockStore) -> set[str]:
    """The nodes whose states a round finds."""
    return {peer.node for peer in peers.peers_from_records(await store.nodes()) if peer.state is not None}


async def tell(*stores: SanlockStore) -> None:
    for store in stores:
        await store.publish(entries(store.holder.boot_id, a=GuardLevel.ENFORCE), "p")


def test_states_yield_to_all_else_and_return(sanlock_hosts: SanlockHosts, tmp_path: Path) -> None:
    async def scenario(disk: Disk, one: SanlockStore, two: SanlockStore) -> None:
        area = RecordArea(disk.device, disk.name, timed_access=nullcontext)

        async def fill(to_bytes: int) -> None:
            await two.publish(frozenset({"x"}), "p")
            await two.publish(frozenset({"x" * (1 + to_bytes - len(area.read().body))}), "p")

        async def takes_no_step() -> bool:
            before = area.leader()
            await tell(one)
            await one.nodes()
            return area.leader() == before

        await tell(one)
        assert await known(two) == {"node-1"} and await takes_no_step()
        await fill(BODY_BYTES + 100)  # it fits only without the state
        assert await known(two) == set() and await takes_no_step()
        await fill(BODY_BYTES * 7 // 10)
        assert await known(one) == set() and await takes_no_step(), "just below the mark, it would come and go"
        await fill(BODY_BYTES // 2)
        assert await known(one) == {"node-1"}

        with pytest.MonkeyPatch.context() as as_0_3:
            as_0_3.setattr(states, "must_drop_states", lambda *_: False)
            await fill(BODY_BYTES * 8 // 10)
            assert await known(two) == {"node-1"}
        await two.close()
        assert await known(one) == set(), "a round makes room for a node that cannot"
        await must_take(one, "a")

    play(sanlock_hosts, tmp_path, scenario)


def test_a_state_is_small_and_ends_when_its_host_joins_again(sanlock_hosts: SanlockHosts, tmp_path: Path) -> None:
    volumes = LunGuard(GuardLevel.OFF, tuple(((f"volume-{n:032}",), GuardLevel.ENFORCE) for n in range(40)))

    async def scenario(disk: Disk, one: SanlockStore, two: SanlockStore) -> None:
        area = RecordArea(disk.device, disk.name, timed_access=nullcontext)
        await two.publish(entries(two.holder.boot_id, a=volumes), "p")
        told = [each for each in load(area.read().body).nodes["node-2"].luns if each.startswith("about-disk:")]
        assert 0 < len(json.dumps(told)) <= 1024
        assert peers.peers_from_records(await one.nodes())[0].guards == {"a": LunGuard(GuardLevel.PARTS)}

        await two.close()
        await disk.leave(2)
        daemon = SanlockDaemon(sanlock_hosts.host(2).socket)
        command = make_sanlock_store(holder("node-2"), disk.space(2), disk.place / "state-2", socket=daemon.path)
        assert not await command.open_if_joined()
        await command.close()
        assert disk.name not in [space.name for space in await daemon.spaces(budget_s=30)]
        assert await known(one) == {"node-2"}, "it is silent, and this is what it said last"

        await (await disk.open(holder("node-2", "second-boot"))).close()  # its daemon ends before its first step
        (peer,) = peers.peers_from_records(await one.nodes())
        assert peer.live and peer.luns == {"a"} and peer.state is None

    play(sanlock_hosts, tmp_path, scenario)
