# SPDX-License-Identifier: GPL-2.0-or-later
"""A node of 0.6.0 knows no joint sets. It shares the volumes of a LUN with a node that uses them."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from lab_asking import play
from lab_cluster import GFS_CLUSTERD
from lab_sanlock import IO_TIMEOUT_S
from released_versions import V0_6, unpacked
from test_joint_sets import facts, record, refusers, sectors, shared, take, tokens, volume, with_extents

from enforcer.stores.interface import KeepsCleanReleases

PROGRAM = Path(__file__).parents[1] / "released_volume_node.py"


@pytest.fixture(scope="module")
def code(tmp_path_factory):
    return unpacked(V0_6, tmp_path_factory.mktemp("released"))


def how_to_join(c):
    """The arguments of the program's function for this kind of store."""
    if c.kind == "etcd":
        return [c.where, c.cluster]
    if c.kind == "external":
        return [sys.executable, "-I", "-S", str(GFS_CLUSTERD), str(c.where / "gfs")]
    if c.kind == "sanlock":
        return [c.disk.name, c.disk.device, 2, IO_TIMEOUT_S, str(c.disk.hosts.host(2).socket)]
    access = c.access_of("old")
    return [*access.endpoints, access.ca, access.cert, c.ttl_s]


@asynccontextmanager
async def old_node(c, code, place):
    """Start it. The result asks it a question about one volume."""
    place.mkdir()
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-S", "-P", PROGRAM, c.kind, place, json.dumps(how_to_join(c))),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": str(code)},
    )

    async def ask(question, number):
        process.stdin.write(json.dumps([question, str(volume(number)), sectors(number)]).encode() + b"\n")
        return json.loads(await process.stdout.readline())

    try:
        assert json.loads(await process.stdout.readline()).startswith(str(code)), "it runs its own code"
        yield ask
    finally:
        process.stdin.close()
        await process.wait()


@shared
def test_each_version_keeps_the_other_out_and_gets_what_it_releases(cluster, code, tmp_path):
    async def scenario(c):
        new = await c.boot("node-1")
        async with old_node(c, code, tmp_path / "old") as old:
            ours = await tokens(new, 0, 1, 2)
            for number in ours:
                assert await old("take", number) == {"refused by": [["node-1", facts(number)]]}

            keeps_records = isinstance(new.store, KeepsCleanReleases)
            if keeps_records:
                await new.store.release_all([record(n).to_release(ours[n]) for n in (0, 1)])
            else:
                for number in (0, 1):
                    await new.store.release(frozenset({volume(number)}), ours[number])
            for number in (0, 1):
                assert await old("take", number) == {"records": [record(number).state] if keeps_records else []}
            assert "refused by" in await old("take", 2)

            await old("give", 0)
            assert await refusers(new, 3, 0, 1) == [(volume(1), "old")]
            await take(new, 3, 0)
            assert await old("take", 0) == {"refused by": [["node-1", facts(0)]]}

    play(with_extents(cluster), scenario)
