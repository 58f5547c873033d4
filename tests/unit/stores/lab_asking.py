# SPDX-License-Identifier: GPL-2.0-or-later
"""A node that asks a lease store for leases, and the loop in which a test lets it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Claim, Denied, Granted, Holder
from enforcer.stores.interface import LeaseStore


@dataclass
class Node:
    """One node with its store."""

    holder: Holder
    store: LeaseStore

    async def take(self, *names: str, mode: Mode = Mode.EX, budget_s: float = 30.0) -> Granted | Denied:
        claims = frozenset(Claim(ResourceId.parse(name), mode) for name in names)
        return await self.store.acquire(claims, {"fstype": "ext4"}, budget_s=budget_s)

    async def must_take(self, *names: str, mode: Mode = Mode.EX) -> Granted:
        answer = await self.take(*names, mode=mode)
        assert isinstance(answer, Granted), answer
        return answer

    async def give(self, token: int, *names: str) -> None:
        await self.store.release(frozenset(ResourceId.parse(name) for name in names), token)


class Closes(Protocol):
    """Whatever a scenario is played on."""

    async def close(self) -> None: ...


Stage = TypeVar("Stage", bound=Closes)


def play(stage: Stage, scenario: Callable[[Stage], Awaitable[Any]]) -> None:
    """Run one scenario in a loop of its own."""

    async def run() -> None:
        try:
            await scenario(stage)
        finally:
            await stage.close()

    asyncio.run(run())
