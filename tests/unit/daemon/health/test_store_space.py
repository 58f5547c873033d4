# SPDX-License-Identifier: GPL-2.0-or-later
"""A refusal by the store makes the daemon check its room at once."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

from lab_waiting import until

from enforcer.daemon.health import store_space
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.util.errors import StoreFull


def test_a_refusal_brings_the_finding_before_the_next_regular_check(monkeypatch):
    monkeypatch.setattr(store_space, "EVERY_S", 1e12)
    checks = []

    async def check_room():
        checks.append(True)
        if len(checks) > 1:
            raise StoreFull("it is full", hint="make room")

    async def scenario():
        room = store_space.StoreSpaceWatch(SimpleNamespace(check_space=check_room), "etcd")
        task = asyncio.create_task(room.run())
        await until(lambda: checks)
        assert not room.findings()
        room.on_verdict(None, Verdict(Effect.REFUSE, 16, Source.STORE, "no"))
        await until(room.findings)
        assert [(x.code, x.subject, x.remedy) for x in room.findings()] == [("store-full", "etcd", "make room")]
        task.cancel()

    asyncio.run(scenario())
