# SPDX-License-Identifier: GPL-2.0-or-later
"""Wishes: a node tells the others that a caller waits for something.

A wish is a lease on a resource of its own, so every store can keep it, and its token gives it a place in a queue. No
permit depends on one: without it, a caller only waits in vain.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Iterable, Mapping

from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.disks.volumes import AWAITED, WISHES, is_change
from enforcer.model.lease import Claim, Granted, HeldLease, Lease, Liveness
from enforcer.model.request_clock import during, own_limits, wait_s
from enforcer.model.steps import STORE
from enforcer.util.errors import EnforcerError

WRITE_S = 1.5
FOR, GUEST = "for", "guest"  # its facts
_MOST_AWAITED = 4  # each costs two writes, and the holder can put only a few releases first
_WAITED_S = 2.0  # the holder is told only after this, because most waits are over sooner


class Wishes:
    """Those of this node, by the number of the request, or by a name of their own."""

    def __init__(self, client: LeaseClient) -> None:
        self._client = client
        self._tokens: dict[ResourceId, int] = {}  # 0: not written
        self._numbers = itertools.count()
        self._awaiting: dict[ResourceId, asyncio.Task[None]] = {}
        self._still_awaited: set[ResourceId] = set()

    async def make(self, request: int | str, what: str, guest: str = "", more: Mapping[str, str] | None = None) -> None:
        """To call it again for the same request changes nothing. ``more``: further facts."""
        resource = _resource(request)
        if not self._tokens.setdefault(resource, 0):
            claims = frozenset({Claim(resource, Mode.CW)})
            facts = {FOR: what, GUEST: guest, **(more or {})}
            outcome = await during(STORE, self._client.store.acquire(claims, facts, budget_s=wait_s(WRITE_S)))
            self._tokens[resource] = outcome.token if isinstance(outcome, Granted) else 0

    async def end(self, request: int | str) -> None:
        """The request waits no longer."""
        if token := self._tokens.pop(_resource(request), 0):
            await self._release(_resource(request), token)

    def wait_for(self, blocking: Iterable[HeldLease]) -> None:
        """Note that a caller waits for these leases. If that is said again and again, their holders are told."""
        for resource in (held.lease.resource for held in blocking if held.liveness is Liveness.LIVE):
            if resource in self._awaiting:
                self._still_awaited.add(resource)
            elif len(self._awaiting) < _MOST_AWAITED and not is_change(resource):
                self._awaiting[resource] = asyncio.create_task(self._tell_holder(resource))

    async def _tell_holder(self, resource: ResourceId) -> None:
        name = f"{AWAITED}-{next(self._numbers)}"
        try:
            await asyncio.sleep(_WAITED_S / 2)
            while True:
                self._still_awaited.discard(resource)
                await asyncio.sleep(_WAITED_S / 2)
                if resource not in self._still_awaited:
                    break
                await self.make(name, "", more={AWAITED: str(resource)})
            await self.end(name)
        finally:
            del self._awaiting[resource]

    async def before(self, request: int, what: str) -> list[int]:
        """The tokens of the wishes of other nodes for the same thing that are older than this request's."""
        try:
            with own_limits():  # the request goes on without an answer
                found = self.of_others(await during(STORE, self._client.store.leases(WISHES)))
        except EnforcerError:
            return []
        mine = self._tokens.get(_resource(request))
        return [wish.token for wish in found if wish.facts.get(FOR) == what and not (mine and mine < wish.token)]

    def of_others(self, leases: Iterable[HeldLease]) -> list[Lease]:
        """The wishes of other nodes that live."""
        return self._client.wishes_of_others(leases)

    async def tidy(self, leases: Iterable[HeldLease]) -> None:
        """Take away what an earlier daemon or a lost answer has left."""
        for held in leases:
            resource = held.lease.resource
            if resource.lun == WISHES and self._client.is_mine(held) and resource not in self._tokens:
                await self._release(resource, held.lease.token)

    def forget_lost(self, names: Iterable[str], leases: Iterable[HeldLease]) -> None:
        """Let ``make`` write again those of them that the store has lost."""
        there = {held.lease.resource for held in leases if self._client.is_mine(held)}
        self._tokens.update(dict.fromkeys(set(map(_resource, names)) - there, 0))

    async def _release(self, resource: ResourceId, token: int) -> None:
        with contextlib.suppress(EnforcerError):
            await during(STORE, self._client.store.release(frozenset({resource}), token))


def _resource(request: int | str) -> ResourceId:
    return ResourceId(WISHES, (str(request),))
