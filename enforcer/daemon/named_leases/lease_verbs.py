# SPDX-License-Identifier: GPL-2.0-or-later
"""The verbs ``lease-acquire``, ``lease-release`` and ``lease-list`` of the control socket: leases for names.

Whoever asks for a lease keeps the connection open until the answer has come. If it is closed before, nothing is wanted
any more.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from typing import Any

from enforcer.daemon.control.server import Answer, ControlPeer
from enforcer.daemon.named_leases import owner_process
from enforcer.daemon.named_leases.leases import GRACE_S, NamedLeaseRequest, NamedLeases
from enforcer.daemon.reporting import descriptions
from enforcer.model.lease import HeldLease, Holder
from enforcer.model.lease_names import name_of
from enforcer.node.named_lease_file import NamedLeaseEntry
from enforcer.stores.interface import LeaseStore
from enforcer.util.errors import EnforcerError, LeaseLost, LeaseTaken, UsageError

RELEASE_S = GRACE_S + 5.0  # of which the clients know
MAX_COMMAND_CHARS = 200  # characters that are published to the other nodes


class LeaseVerbs:
    """Handlers of the verbs for named leases. ``me`` is this node, as the store knows it."""

    def __init__(self, me: Holder, store: LeaseStore, leases: NamedLeases) -> None:
        self._me, self._store, self._leases = me, store, leases

    async def acquire(self, request: Mapping[str, object], peer: ControlPeer) -> Answer:
        """Acquire a named lease for the peer.

        ``wait`` is in seconds. With ``command``, the answer names a control group, which the command has to enter
        before it does anything. With ``stay``, the lease does not end with the process that asks. With ``tell_taken``,
        a lost race is no error, and the answer has ``taken`` and ``hint`` in place of a token.
        """
        name, wait_s, command = _lease_name(request), request.get("wait", 0), request.get("command", "")
        if isinstance(wait_s, bool) or not isinstance(wait_s, int | float) or not 0 <= wait_s < math.inf:
            raise UsageError("wait takes seconds, 0 or more", hint="enforcer lease run --wait 60 NAME -- COMMAND")
        if not isinstance(command, str) or (command and request.get("stay") is True):
            raise UsageError("a command runs under a lease that ends with it", hint="leave out stay")
        try:
            owner = owner_process.socket_peer(peer.connection)
        except OSError as error:
            raise EnforcerError(f"the caller cannot be seen from here: {error}", hint="ask from the host") from None
        wish = NamedLeaseRequest(
            name, owner, wait_s, command[:MAX_COMMAND_CHARS], outlives_owner=request.get("stay") is True
        )
        asking = asyncio.ensure_future(self._leases.acquire(wish))
        either: set[asyncio.Future[Any]] = {asking, peer.gone}
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        if peer.gone.done():
            asking.cancel()
            (granted,) = await asyncio.gather(asking, return_exceptions=True)
            if not isinstance(granted, BaseException):
                await self._leases.release(granted.name, granted.token, within_s=RELEASE_S)
            raise LeaseLost("the caller has gone away")
        if isinstance(lost := asking.exception(), LeaseTaken) and request.get("tell_taken") is True:
            return {"name": name, "taken": str(lost), "hint": lost.hint}
        named = asking.result()
        return {"name": named.name, "token": named.token, "group": named.group, "ends_in_time": named.promised}

    async def release(self, request: Mapping[str, object]) -> Answer:
        """Release a named lease.

        With ``token``, do so only if the lease still has it. ``lost`` in the answer means that it had ended before.
        """
        name, token = _lease_name(request), request.get("token")
        if token is not None and type(token) is not int:
            raise UsageError("a token is a number", hint="enforcer lease list")
        return {"name": name, "lost": await self._leases.release(name, token, within_s=RELEASE_S)}

    async def list(self, _request: Mapping[str, object]) -> Answer:
        """List the named leases of all nodes.

        ``held`` has the tokens of this node's leases, also if the store does not answer.
        """
        own = {known.name: known for known in self._leases.held() if known.token}
        problem, stored = "", tuple[HeldLease, ...]()
        try:
            stored = await self._store.leases()
        except EnforcerError as error:
            problem = str(error)
        found = [(name_of(held.lease.resource), held) for held in stored]
        return {
            "node": self._me.node,
            "leases": [self._describe(name, held, own.get(name)) for name, held in found if name is not None],
            "held": {name: known.token for name, known in own.items()},
            "trouble": problem,
        }

    def _describe(self, name: str, held: HeldLease, own: NamedLeaseEntry | None) -> Answer:
        here = own is not None and own.token == held.lease.token
        return {
            "name": name,
            "here": here,
            "pid": own.pid if own is not None and here else 0,
            **descriptions.describe_lease(held),
        }


def _lease_name(request: Mapping[str, object]) -> str:
    name = request.get("name")
    if not isinstance(name, str):
        raise UsageError("the name of the lease is missing", hint="enforcer lease list")
    return name
