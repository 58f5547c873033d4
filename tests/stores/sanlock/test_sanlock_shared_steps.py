# SPDX-License-Identifier: GPL-2.0-or-later
"""Grants that share a step have one token. They stay separate uses, also where 0.6.0 writes the records."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from lab_sanlock import IO_TIMEOUT_S, JOIN_S, Disk, SanlockHosts
from released_versions import V0_6, unpacked
from test_sanlock_queue import together
from test_sanlock_store import held, play, take

from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim
from enforcer.model.lease_facts import MAX_FACTS
from enforcer.stores.sanlock.store import SanlockStore

pytestmark = pytest.mark.thorough

# It runs with the code of 0.6.0: it adopts its leases, releases wwn-b if that is one, and asks for wwn-c and wwn-d.
OLD_NODE = """
import asyncio, json, pathlib, sys, enforcer
from enforcer.cluster.sanlock.client import Space
from enforcer.cluster.sanlock.store import SanlockStore
from enforcer.model.lease import Claim, Holder
from enforcer.model.resource import ResourceId

async def main(holder, space, state, socket):
    assert enforcer.__version__ == "0.6.0"
    store = SanlockStore(Holder(*holder), Space(*space), pathlib.Path(state), socket=socket)
    await store.open()
    while store.trouble:
        await asyncio.sleep(0.05)
    tokens = {str(lease.resource): lease.token for lease in await store.adopt()}
    if "wwn-b" in tokens:
        await store.release(frozenset({ResourceId("wwn-b")}), tokens["wwn-b"])
    answers = [await store.acquire(frozenset({Claim(ResourceId(x))}), {}, budget_s=90) for x in ("wwn-c", "wwn-d")]
    await store.close()
    print(json.dumps([tokens, [type(each).__name__ for each in answers]]))

asyncio.run(main(*json.loads(sys.argv[1])))
"""
LUNS = ("wwn-a", "wwn-b", "wwn-c")


async def go_back(disk: Disk, store: SanlockStore, host: int, place: Path) -> list[object]:
    """Replace the store of a node with that of 0.6.0, in the same boot, and return what ``OLD_NODE`` prints."""
    await store.close()
    holder = [store.holder.node, store.holder.boot_id, store.holder.session]
    arguments = [holder, [disk.name, disk.device, host, IO_TIMEOUT_S], str(place), str(disk.hosts.host(host).socket)]
    said = await asyncio.to_thread(
        subprocess.check_output,
        [sys.executable, "-S", "-P", "-c", OLD_NODE, json.dumps(arguments)],
        env={**os.environ, "PYTHONPATH": str(unpacked(V0_6, place))},
    )
    return json.loads(said)


async def one_step(store: SanlockStore) -> int:
    """Take all of ``LUNS`` in one step, and return their token."""
    (token,) = {each.token for each in await together(store, *(take(store, lun) for lun in LUNS))}
    return token


async def count_uses(store: SanlockStore) -> int:
    return len({each.lease.use for each in await store.leases()})


def test_leases_with_the_most_facts_stay_separate_uses(sanlock_hosts: SanlockHosts, tmp_path: Path) -> None:
    facts = {f"fact-{number}": "x" for number in range(MAX_FACTS)}

    async def scenario(disk: Disk, one: SanlockStore, two: SanlockStore) -> None:
        calls = (one.acquire(frozenset({Claim(ResourceId(lun))}), facts, budget_s=JOIN_S) for lun in LUNS)
        assert len({each.token for each in await together(one, *calls)}) == 1
        await take(two, "wwn-d")  # it writes the records anew
        assert await count_uses(two) == 4
        assert [facts.items() <= lease.facts.items() for lease in await one.adopt()] == [True] * 3

    play(sanlock_hosts, tmp_path, scenario)


def test_a_node_of_0_6_respects_them_and_keeps_them_separate(sanlock_hosts: SanlockHosts, tmp_path: Path) -> None:
    async def scenario(disk: Disk, one: SanlockStore, two: SanlockStore) -> None:
        await one_step(one)
        assert await go_back(disk, two, 2, tmp_path) == [{}, ["Denied", "Granted"]]
        assert await held(one) == {("wwn-d", "node-2"), *((lun, "node-1") for lun in LUNS)}
        assert await count_uses(one) == 4

    play(sanlock_hosts, tmp_path, scenario)


def test_0_6_adopts_them_and_releases_one_alone(sanlock_hosts: SanlockHosts, tmp_path: Path) -> None:
    async def scenario(disk: Disk, one: SanlockStore, two: SanlockStore) -> None:
        token = await one_step(one)
        assert await go_back(disk, one, 1, tmp_path) == [dict.fromkeys(LUNS, token), ["Granted", "Granted"]]
        assert await held(two) == {(lun, "node-1") for lun in ("wwn-a", "wwn-c", "wwn-d")}
        assert await count_uses(two) == 3

    play(sanlock_hosts, tmp_path, scenario)
