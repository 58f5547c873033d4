# SPDX-License-Identifier: GPL-2.0-or-later
"""Wishes: a node notifies the others that a caller waits for something.

A wish is a lease on a resource of its own, so every store can keep it, and its token gives it a place in a queue. No
permit depends on one: without it, a caller only waits until it times out.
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
from enforcer.model.request_clock import during, own_timeouts, wait_s
from enforcer.model.steps import STORE
from enforcer.util.errors import EnforcerError

WRITE_S = 1.5
FOR, GUEST = "for", "guest"  # its facts
_MAX_AWAITED = 4  # each costs two writes, and the holder can put only a few releases first
_WAITED_S = 2.0  # the holder is notified only after this, because most waits are over sooner


class Wishes:
    """This node's wishes, by the number of the request, or by a name of their own."""

    def __init__(self, client: LeaseClient) -> None:
        self._client = client
        self._tokens: dict[ResourceId, int] = {}  # 0: not written
        self._numbers = itertools.count()
        self._awaiting: dict[ResourceId, asyncio.Task[None]] = {}
        self._still_awaited: set[ResourceId] = set()

    async def publish(
        self, request: int | str, subject: str, guest: str = "", extra_facts: Mapping[str, str] | None = None
    ) -> None:
        """Publish a wish. A repeated call for the same request changes nothing.

        ``extra_facts`` are added to its facts.
        """
        resource = _resource(request)
        if not self._tokens.setdefault(resource, 0):
            claims = frozenset({Claim(resource, Mode.CW)})
            facts = {FOR: subject, GUEST: guest, **(extra_facts or {})}
            outcome = await during(STORE, self._client.store.acquire(claims, facts, budget_s=wait_s(WRITE_S)))
            self._tokens[resource] = outcome.token if isinstance(outcome, Granted) else 0

    async def withdraw(self, request: int | str) -> None:
        """Withdraw the wish of a request that waits no longer."""
        if token := self._tokens.pop(_resource(request), 0):
            await self._release(_resource(request), token)

    def wait_for(self, blocking: Iterable[HeldLease]) -> None:
        """Record that a caller waits for these leases. If the calls go on, their holders are notified."""
        for resource in (held.lease.resource for held in blocking if held.liveness is Liveness.LIVE):
            if resource in self._awaiting:
                self._still_awaited.add(resource)
            elif len(self._awaiting) < _MAX_AWAITED and not is_change(resource):
                self._awaiting[resource] = asyncio.create_task(self._notify_holder(resource))

    async def _notify_holder(self, resource: ResourceId) -> None:
        name = f"{AWAITED}-{next(self._numbers)}"
        try:
            await asyncio.sleep(_WAITED_S / 2)
            while True:
                self._still_awaited.discard(resource)
                await asyncio.sleep(_WAITED_S / 2)
                if resource not in self._still_awaited:
                    break
                await self.publish(name, "", extra_facts={AWAITED: str(resource)})
            await self.withdraw(name)
        finally:
            del self._awaiting[resource]

    async def older_tokens(self, request: int, subject: str) -> list[int]:
        """Return the tokens of other nodes' wishes for the same subject that are older than this request's."""
        try:
            with own_timeouts():  # the request goes on without an answer
                found = self.of_others(await during(STORE, self._client.store.leases(WISHES)))
        except EnforcerError:
            return []
        mine = self._tokens.get(_resource(request))
        return [wish.token for wish in found if wish.facts.get(FOR) == subject and not (mine and mine < wish.token)]

    def of_others(self, leases: Iterable[HeldLease]) -> list[Lease]:
        """Return the wishes of other live nodes."""
        return self._client.wishes_of_others(leases)

    async def remove_leftovers(self, leases: Iterable[HeldLease]) -> None:
        """Remove the wishes that an earlier daemon or a lost answer has left."""
        for held in leases:
            resource = held.lease.resource
            if resource.lun == WISHES and self._client.is_mine(held) and resource not in self._tokens:
                await self._release(resource, held.lease.token)

    def forget_lost(self, names: Iterable[str], leases: Iterable[HeldLease]) -> None:
        """Let ``publish`` rewrite those of these wishes that the store has lost."""
        stored = {held.lease.resource for held in leases if self._client.is_mine(held)}
        self._tokens.update(dict.fromkeys(set(map(_resource, names)) - stored, 0))

    async def _release(self, resource: ResourceId, token: int) -> None:
        with contextlib.suppress(EnforcerError):
            await during(STORE, self._client.store.release(frozenset({resource}), token))


def _resource(request: int | str) -> ResourceId:
    return ResourceId(WISHES, (str(request),))
