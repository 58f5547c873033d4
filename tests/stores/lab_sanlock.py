# SPDX-License-Identifier: GPL-2.0-or-later
"""A store on an image that real sanlock daemons share."""

from __future__ import annotations

import asyncio
import os
import uuid
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from enforcer.model.lease import Holder
from enforcer.stores.sanlock.area import BODIES_AT, LOCK, LOCK_AT, RecordArea
from enforcer.stores.sanlock.client import LockSpace, SanlockDaemon
from enforcer.stores.sanlock.records import SanlockRecords
from enforcer.stores.sanlock.store import SanlockStore
from tools.lab.servers.sanlock import SanlockHosts, create
from tools.rig.stores import make_sanlock_store

IO_TIMEOUT_S = 1
HOSTS, BODY_BYTES = 8, 1 << 16
FIRST_TOKEN = 1_000_000
JOIN_S = 60.0  # it takes 3 s, on a machine that has nothing else to do


@dataclass
class Disk:
    """One shared image, formatted by the first host; nodes get host ids in the order in which they boot."""

    hosts: SanlockHosts
    place: Path
    ahead: int = 2  # so many hosts begin to join at once, because each takes its time
    name: str = field(default_factory=lambda: uuid.uuid4().hex)
    numbers: dict[str, int] = field(default_factory=dict)
    joined: set[int] = field(default_factory=set)

    @property
    def device(self) -> str:
        return str(self.place / "shared.img")

    def space(self, number: int) -> LockSpace:
        return LockSpace(self.name, self.device, number, IO_TIMEOUT_S)

    async def format(self) -> None:
        if not Path(self.device).exists():
            create(Path(self.device))
        os.truncate(self.device, BODIES_AT + 2 * HOSTS * BODY_BYTES)
        await SanlockDaemon(self.hosts.host(1).socket).format(self.space(1), LOCK, LOCK_AT, budget_s=10)
        area = RecordArea(self.device, self.name, timed_access=nullcontext)
        await asyncio.to_thread(area.format, SanlockRecords().dump(), FIRST_TOKEN, HOSTS, BODY_BYTES)
        for number in range(1, self.ahead + 1):
            self.joined.add(number)
            await SanlockDaemon(self.hosts.host(number).socket).join(self.space(number), budget_s=10)

    async def open(self, holder: Holder, number: int = 0, **options: Any) -> SanlockStore:
        """A store on a host that has joined."""
        if not Path(self.device).exists():
            await self.format()
        number = number or self.numbers.setdefault(holder.node, len(self.numbers) + 1)
        state = self.place / f"state-{number}"
        state.mkdir(exist_ok=True)
        store = make_sanlock_store(holder, self.space(number), state, socket=self.hosts.host(number).socket, **options)
        await store.open()
        self.joined.add(number)
        async with asyncio.timeout(JOIN_S):
            while store.join_problem:  # noqa: ASYNC110, it looks for itself
                await asyncio.sleep(0.05)
        return store

    async def leave(self, number: int, *, wait: bool = True) -> None:
        await SanlockDaemon(self.hosts.host(number).socket).leave(self.space(number), budget_s=30, wait=wait)
        self.joined.discard(number)

    async def close(self) -> None:
        for number in sorted(self.joined):
            await self.leave(number, wait=False)
