# SPDX-License-Identifier: GPL-2.0-or-later
"""A whole daemon on sqlite, and at an external program that does not keep its state."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import pytest
from lab_released_daemon import Lab
from lab_script import Json, Script

from enforcer import settings
from enforcer.daemon.wiring.core import StartOptions


class AtAProgram(Lab):
    def how(self) -> StartOptions:
        start = replace(super().how(), pinned=True)
        file = self.where / "enforcer.toml"
        file.write_text(f'{file.read_text()}[store]\nkind = "external"\nsocket = "{self.where}/peer.sock"\n')
        return replace(start, settings=settings.load(file))


class Program:
    """It does this to an entry of more than 60 characters."""

    def __init__(self, does: str) -> None:
        self._does = does
        self._node: Json = {"policy": "", "luns": [], "live": True}

    def says(self, request: Json) -> Json | None:
        if request["call"] == "hello":
            self._node["holder"] = request["holder"]
            return None
        if request["call"] == "who":
            return {"answer": "state", "leases": [], "nodes": [self._node], "fenced": [], "last": {}}
        if request["call"] != "publish":
            return {"answer": "leases", "leases": []}
        short = [each for each in request["luns"] if len(each) <= 60]
        if self._does == "refuses" and short != request["luns"]:
            return {"answer": "unknown", "reason": "too long", "remedy": ""}
        luns = {"keeps": request["luns"], "cuts": [each[:60] for each in request["luns"]]}.get(self._does, short)
        self._node |= {"policy": request["policy"], "luns": luns}
        return {"answer": "done"}


@pytest.mark.parametrize("does", ["keeps", "drops", "cuts", "refuses"])
def test_a_lost_state_is_a_finding_and_no_outage(tmp_path: Path, does: str) -> None:
    async def scenario() -> Json:
        lab = AtAProgram(tmp_path)
        script = Script(tmp_path / "peer.sock", Program(does).says)
        async with await asyncio.start_unix_server(script.serve, str(script.path)), AsyncExitStack() as stack:
            await lab.start(stack)
            return await lab.ask("status")

    status = asyncio.run(scenario())
    assert status["store"]["reachable"]
    assert ("peers-unknown" in [each["code"] for each in status["findings"]]) == (does != "keeps")


def test_sqlite_keeps_the_state_and_its_cluster_is_one_node(tmp_path: Path) -> None:
    async def scenario() -> Json:
        lab = Lab(tmp_path)
        async with AsyncExitStack() as stack:
            await lab.start(stack)
            return await lab.ask("cluster-status")

    cluster = asyncio.run(scenario())
    assert [(row["node"], row["mode"]) for row in cluster["nodes"]] == [("node-1", "enforce")]
    assert "peers-unknown" not in cluster["nodes"][0]["codes"] and not cluster["trouble"]
