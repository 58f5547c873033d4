# SPDX-License-Identifier: GPL-2.0-or-later
"""While a caller waits, the next API server is asked beside a slow one, and the first answer counts."""

from __future__ import annotations

import asyncio

import pytest
from lab_waiting import LONG_S

from enforcer.model import request_clock
from enforcer.settings import StoreSettings
from enforcer.stores.kubernetes.connection import api


@pytest.mark.parametrize("answers", [0, 1])
def test_either_server_may_answer(monkeypatch: pytest.MonkeyPatch, answers: int) -> None:
    monkeypatch.setattr(api, "CALL_S", 0.01)
    client = api.KubernetesApi(StoreSettings(endpoints=("https://127.0.0.1:1", "https://127.0.0.1:2")))
    asked, both = list[int](), asyncio.Event()

    async def ask(*_: object) -> tuple[int, bytes]:
        asked.append(client._current)
        mine = len(asked) - 1
        if mine:
            both.set()
        await (both if mine == answers else asyncio.Event()).wait()
        return 200, b'{"metadata": {}}'

    async def scenario() -> None:
        with request_clock.running(LONG_S):
            assert await client.get("/pod") == {"metadata": {}}

    monkeypatch.setattr(client, "_ask_any", ask)
    asyncio.run(scenario())
    assert sorted(asked) == [0, 1]
