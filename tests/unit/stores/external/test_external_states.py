# SPDX-License-Identifier: GPL-2.0-or-later
"""An external program that has no room for a node's state costs that node nothing else."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from lab_script import ME, OTHER, Json, scripted
from lab_states import entries

from enforcer.model.disks.disk_facts import STATE
from enforcer.model.node_state import GuardLevel
from enforcer.stores.external import store as external_store
from enforcer.stores.external.protocol import LINE_BYTES
from enforcer.util.errors import StoreUnavailable

MINE = entries(ME.boot_id, a=GuardLevel.ENFORCE)
PLAIN = {entry for entry in MINE if not entry.startswith(STATE)}


class Program:
    """``refusal``: its answer to an entry of more than 100 characters. ``others``: the bytes of another node's LUNs."""

    def __init__(self, refusal: Json | bytes | None = None) -> None:
        self.refusal = refusal
        self.others = 0
        self.kept: set[str] = set()

    def says(self, request: Json) -> Json | bytes | None:
        if request["call"] == "who":
            other = {"holder": OTHER, "policy": "p", "luns": ["x" * self.others], "live": True}
            return {"answer": "state", "leases": [], "nodes": [other], "fenced": [], "last": {}}
        if request["call"] != "publish":
            return None
        if self.refusal and max(map(len, request["luns"])) > 100:
            return self.refusal
        self.kept = set(request["luns"])
        return {"answer": "done"}


@pytest.mark.parametrize("refusal", [{"answer": "unknown", "reason": "too long", "remedy": ""}, b"Traceback\n"])
def test_the_luns_are_published_without_a_refused_state_which_is_offered_again_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refusal: Json | bytes
) -> None:
    program = Program(refusal)

    async def scenario() -> None:
        async with scripted(tmp_path, program.says) as (node, script):
            monkeypatch.setattr(external_store, "boot_ns", lambda: 0)
            await node.store.publish(MINE, "p")
            assert program.kept == PLAIN
            program.refusal = None
            await node.store.nodes()
            assert [call["call"] for call in script.calls] == ["publish", "publish", "who"]
            monkeypatch.setattr(external_store, "boot_ns", lambda: 10**10)
            await node.store.nodes()
            assert program.kept == MINE

    asyncio.run(scenario())


def test_a_state_leaves_a_crowded_answer_and_returns(tmp_path: Path) -> None:
    program = Program()

    async def scenario() -> None:
        async with scripted(tmp_path, program.says) as (node, script):
            await node.store.publish(MINE, "p")
            for percent, kept in ((70, MINE), (80, PLAIN), (70, PLAIN), (60, MINE)):
                program.others = LINE_BYTES * percent // 100
                await node.store.nodes()
                assert program.kept == kept, percent
            assert sum(call["call"] == "publish" for call in script.calls) == 3

    asyncio.run(scenario())


def test_a_read_during_a_publish_does_not_bring_back_what_was_published_before(tmp_path: Path) -> None:
    program = Program()
    newer = entries(ME.boot_id, a=GuardLevel.AUDIT, b=GuardLevel.AUDIT)

    async def scenario() -> None:
        async with scripted(tmp_path, program.says) as (node, script):
            await node.store.publish(MINE, "p")
            arrived = asyncio.Event()
            script.says = lambda request: program.says(request) and arrived.set()  # carried out, and not answered
            publishing = asyncio.create_task(node.store.publish(newer, "p"))
            await arrived.wait()
            script.says = program.says
            program.others = LINE_BYTES * 8 // 10
            await node.store.nodes()
            publishing.cancel()
            assert "b" in program.kept

    asyncio.run(scenario())


def test_a_fenced_node_can_read_although_it_cannot_take_its_state_back(tmp_path: Path) -> None:
    program = Program()

    async def scenario() -> None:
        async with scripted(tmp_path, program.says) as (node, script):
            await node.store.publish(MINE, "p")
            lost = {"answer": "lost", "reason": "fenced", "remedy": ""}
            script.says = lambda request: lost if request["call"] == "publish" else program.says(request)
            program.others = LINE_BYTES * 8 // 10
            assert len(await node.store.nodes()) == 1

    asyncio.run(scenario())


def test_a_state_leaves_an_answer_that_it_makes_too_long(tmp_path: Path) -> None:
    program = Program()

    def says(request: Json) -> Json | bytes | None:
        program.others = LINE_BYTES - (0 if program.kept == MINE else 1000)
        return program.says(request)

    async def scenario() -> None:
        async with scripted(tmp_path, says) as (node, _):
            await node.store.publish(MINE, "p")
            with pytest.raises(StoreUnavailable):
                await node.store.leases()
            assert await node.store.leases() == ()

    asyncio.run(scenario())


def test_a_refused_state_does_not_bring_back_what_was_published_before(tmp_path: Path) -> None:
    program = Program({"answer": "unknown", "reason": "too long", "remedy": ""})

    async def scenario() -> None:
        async with scripted(tmp_path, program.says) as (node, _):
            await asyncio.gather(node.store.publish(MINE, "p"), node.store.publish(frozenset({"a", "b"}), "p"))
            assert "b" in program.kept

    asyncio.run(scenario())
