# SPDX-License-Identifier: GPL-2.0-or-later
"""A client for etcd's JSON gateway: HTTP/1.1 on plain asyncio streams, every time-out explicit.

No client from PyPI will do in a root daemon that must deny in time. Of those that install at all, one lacks
TLS and another hides the revision that becomes our token; others lose a watch silently or go on calling
a lease alive that has expired, and most bring gRPC and protobuf, tens of MiB, into a process that is locked
in memory. The gateway (https://etcd.io/docs/v3.4/dev-guide/api_grpc_gateway/) needs none of it. Its traits:
bytes are base64, int64 are strings, fields that are zero or false are left out.

Five rules follow from how etcd fails:

- A hung server keeps its TCP connections open, and a member that was cut off holds a request for 7 s. So the next
  member is asked after 0.7 s. The first one may only be slow, so its answer counts until the budget of the call is
  over. A request that is sent only once is waited for while its member runs and keeps its leader.
- A request whose answer was lost may have been carried out. ``retry=False`` sends at most once, so that a
  caller who writes can check before it writes again.
- A member may be unable to serve anybody (``member_errors.py``). The next one is asked at once, and if
  none is left, the caller gets the error at once.
- A cluster without a quorum refuses connections here, hangs there, and never says in its answers to reads what is
  wrong. So the last part of a budget is kept to ask every member whether it knows a leader: whoever is refused a
  mount for it should read "no quorum" and not the last of a dozen socket errors. From 3.5.28 on, that question needs
  a login, and nobody can log in without a quorum. So a member that refuses it is asked for its health, which is public.
- What comes back is untrusted input. Whatever is not a complete, well-formed answer of a sane size is
  StoreUnavailable: no answer at all, never a crash and never a permit.

Each request in flight has a connection of its own; idle ones are kept and used again.

**Which member.** Each node has an order of its own, which follows from its name, so the nodes spread over the members.
A node that had to leave its first member goes back after a while. Otherwise a restart of one member after the other
would leave all nodes on one of them.
"""

from __future__ import annotations

import asyncio
import binascii
import contextlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Protocol

from enforcer.model.disks.concurrent_calls import first_answer
from enforcer.stores.etcd.connection.answers import (
    EtcdFull,
    EtcdRefused,
    EtcdUnusable,
    Json,
    NoAnswer,
    knows_leader,
    number_field,
    parse_answer,
    status_from_health,
)
from enforcer.stores.etcd.connection.member_errors import ONLY_GRPC
from enforcer.stores.etcd.connection.tries import HedgedTries
from enforcer.stores.http.http1 import Endpoint, HttpConnection, SpeaksHttp2
from enforcer.util.errors import BadConfiguration, Hint, StoreUnavailable

if TYPE_CHECKING:
    from enforcer.stores.http.tls import Tls  # loads OpenSSL, which the keeper holds only where it speaks TLS

PER_TRY_S = 0.7
MAX_IDLE = 4  # connections kept per endpoint
PAUSE_S = 0.02  # between two tries
_OVERRUN_TRY_S = 2.0  # for each try beyond the budget: a store that is slow must get few of them
RETRY_FIRST_MEMBER_S = 60.0  # after which the first member is tried again, by a request that may be sent twice
DIAGNOSIS_S = 1.0  # at most, at the end of a budget, to find out why there was no answer
SPARE_S = 1.0  # at most, of a budget, left to the caller: its own time-out must not come before our reason

STATUS, VERSION = "/v3/maintenance/status", "/version"
_HEALTH = "/health"
HEADERS = {"Content-Type": "application/json", "Accept": "application/json"}

_NO_LOGIN = frozenset({400, 401, 403})  # no token, an ended one, or a version that answers only root


@dataclass(slots=True)
class _EtcdCall:
    """One request and its tries.

    ``end``: on the loop's clock. ``term``: raft's, as known before the request.
    """

    request: tuple[str, bytes, Mapping[str, str]]
    retry: bool
    per_try_s: float
    end: float
    term: int
    tries: HedgedTries[Json] = field(default_factory=lambda: HedgedTries(EtcdRefused))
    pause_s: float = PAUSE_S
    sent: bool = False  # by the latest try
    last_error: NoAnswer | None = None


class EtcdCaller(Protocol):
    """The interface of ``EtcdClient``, and of wrappers such as the one that logs in."""

    async def call(self, path: str, body: Mapping[str, object], *, budget_s: float, retry: bool = True) -> Json:
        """See EtcdClient.call."""

    async def close(self) -> None:
        """Drop idle connections."""


class EtcdClient:
    """Calls one etcd cluster through any of its members. Belongs to one event loop.

    ``tls`` is used for https endpoints. We always send ``Accept``: some servers take a request without it for one of
    their own and skip authentication.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        per_try_s: float = PER_TRY_S,
        tls: Tls | None = None,
        node: str = "",
        slow_s: float = 0.0,
    ) -> None:
        """Create the client. Raises BadConfiguration.

        ``node``: the name that determines the order of the members; "" for the given order.

        ``slow_s``: by so much a call may overrun its budget while a member that runs and knows a leader has the
        request. So a short budget finds a dead store soon, and still gets the answer of a slow one.
        """
        self._per_try_s, self._node, self._slow_s = per_try_s, node, slow_s
        self._term = 0
        self._current, self._left_s = 0, 0.0  # index of the member in use; when the one before it was left
        self._idle: dict[Endpoint, list[HttpConnection]] = {}
        self._epoch = 0
        self.reconfigure(endpoints, tls)

    def reconfigure(self, endpoints: Sequence[str], tls: Tls | None = None) -> None:
        """Use other endpoints from the next try on.

        Requests in flight stay with their member. Raises BadConfiguration.
        """
        if not endpoints:
            raise BadConfiguration("no etcd endpoint is configured", hint="set [store] endpoints")
        parsed = tuple(Endpoint.parse(url) for url in endpoints)
        if tls is None and any(endpoint.tls for endpoint in parsed):
            raise BadConfiguration("an https endpoint needs a certificate authority", hint="set [store] ca")
        self.endpoints, self._tls = member_order(self._node, parsed), tls
        self._current = 0
        self._epoch += 1
        self._drop_idle()

    async def close(self) -> None:
        """Drop idle connections. The client can be used again."""
        self._drop_idle()

    def _drop_idle(self) -> None:
        for connections in self._idle.values():
            for connection in connections:
                connection.abort()
        self._idle.clear()

    async def call(
        self,
        path: str,
        body: Mapping[str, object],
        *,
        budget_s: float,
        retry: bool = True,
        headers: Mapping[str, str] | None = None,
        per_try_s: float = 0.0,
    ) -> Json:
        """POST ``body`` to ``/v3`` + path and return the answer.

        ``per_try_s`` is for calls that are slow by nature.

        Raises StoreUnavailable, which distinguishes a lost quorum from other silence, if there is none within
        ``budget_s`` seconds (or, with ``retry=False``, as soon as a request that was sent got no usable answer: it may
        have been carried out), EtcdRefused if etcd will never fulfil the request. Where no member can serve us or gets
        through a TLS handshake it says so at once.
        """
        payload = json.dumps(body, separators=(",", ":"), check_circular=False).encode("ascii")
        diagnosis_s, spare_s = min(DIAGNOSIS_S, budget_s / 8), min(SPARE_S, budget_s / 8)
        end = asyncio.get_running_loop().time() + budget_s - diagnosis_s - spare_s
        request = "/v3" + path, payload, {**HEADERS, **(headers or {})}
        call = _EtcdCall(request, retry, per_try_s or self._per_try_s, end, self._term)
        with contextlib.closing(call.tries):
            answer = await self._try_members(call)
            now = asyncio.get_running_loop().time()
            if answer is None and retry and self._slow_s and now > end + call.per_try_s:
                call.end = now + call.per_try_s  # this process was paused, so the store has not had its tries
                answer = await self._try_members(call)
            if answer is not None:
                return answer
            asking = asyncio.ensure_future(self._diagnose(call, diagnosis_s))
            try:
                if self._slow_s and (answer := await self._wait_beyond_budget(call, diagnosis_s)) is not None:
                    return answer
                why = await asking
            finally:
                asking.cancel()
        hint = call.last_error.remedy if call.last_error is not None and call.last_error.remedy else Hint.DOCTOR
        raise StoreUnavailable(f"the lease store did not answer: {why}", hint=hint)

    async def _wait_beyond_budget(self, call: _EtcdCall, diagnosis_s: float) -> Json | None:
        """Wait beyond the budget while a member that was asked runs. Raises EtcdRefused, StoreUnavailable.

        That member may be slow, or a short outage has lost all tries. So a request that may be repeated is sent again.
        """

        async def wait() -> Json | None:
            late = await call.tries.wait_for_late(
                partial(self._wait_for_member_failure, call, diagnosis_s), self._slow_s
            )
            return self._stay_with(*late) if late else None

        if not call.retry:
            return await wait()
        end = asyncio.get_running_loop().time() + self._slow_s
        again = _EtcdCall(call.request, True, max(call.per_try_s, _OVERRUN_TRY_S), end, call.term, pause_s=PER_TRY_S)
        with contextlib.closing(again.tries):
            return await first_answer([wait, partial(self._try_members, again)], 0.0, lambda _: False)

    async def _try_members(self, call: _EtcdCall) -> Json | None:
        """Ask one member after the other, until the call's time is over. Raises EtcdRefused, StoreUnavailable."""
        clock = asyncio.get_running_loop().time
        useless: dict[Endpoint, NoAnswer] = {}
        tries_first_member = (
            call.retry and self._current % len(self.endpoints) > 0 and clock() >= self._left_s + RETRY_FIRST_MEMBER_S
        )
        if tries_first_member:
            self._left_s = clock()  # nobody else tries it meanwhile: it may still hang
        while (left := call.end - clock()) > 0:
            endpoint = self.endpoints[0 if tries_first_member else self._current % len(self.endpoints)]
            try:
                member, answer = await self._try(endpoint, call)
                return self._stay_with(member, answer) if tries_first_member or member is not endpoint else answer
            except NoAnswer as error:
                missing, tries_first_member = error, False
            # The last moment is too short to tell.
            if call.last_error is None or not missing.late or left >= call.per_try_s:
                call.last_error = missing
            is_full_again = missing.is_full and endpoint in useless  # each other member has had its turn
            if missing.is_permanent:
                useless[endpoint] = missing
            if is_full_again or useless.keys() >= set(self.endpoints):
                cause = next((each for each in useless.values() if each.is_full), missing)
                unusable = EtcdFull if cause.is_full else EtcdUnusable
                raise unusable(f"the lease store cannot be used: {cause}", hint=cause.remedy)
            if self.endpoints[self._current % len(self.endpoints)] is endpoint:
                self._current, self._left_s = self._current + 1, clock()
            if missing.perhaps_done and not call.retry:
                break
            if not call.retry:
                call.tries.close()  # it has not sent its request, and must not send it later
            await asyncio.sleep(min(call.pause_s, max(0.0, left)))
        return None

    def _stay_with(self, member: Endpoint, answer: Json) -> Json:
        """Stay with the member that has answered."""
        if member in self.endpoints:
            self._current = self.endpoints.index(member)
        return answer

    async def _try(self, endpoint: Endpoint, call: _EtcdCall) -> tuple[Endpoint, Json]:
        """Try one member until its timeout.

        A member that was asked before may answer meanwhile. Raises as ``_ask`` does.
        """
        clock = asyncio.get_running_loop().time
        began, call.sent = clock(), False
        answer = await call.tries.start_next(endpoint, self._ask(endpoint, call), min(call.per_try_s, call.end - began))
        if answer is None and call.sent and not call.retry:  # no other member can have this request
            answer = await call.tries.wait_for_late(
                partial(self._wait_for_member_failure, call, call.per_try_s), call.end - clock()
            )
        if answer is None:
            late = f"no answer within {clock() - began:.1f} s"
            raise NoAnswer(late, perhaps_done=call.sent, late=True).with_endpoint(endpoint)
        return answer

    async def _ask(self, endpoint: Endpoint, call: _EtcdCall) -> Json:
        """Send the request to one member once.

        Raises EtcdRefused, NoAnswer; StoreUnavailable if our own certificates are unfit.
        """
        connection: HttpConnection | None = None
        understood = False
        try:
            connection = await self._connect(endpoint)
            call.sent = True
            status, raw = await connection.post(*call.request)
            answer = parse_answer(raw, status)
            understood = True
            self._term = number_field(answer.get("header"), "raft_term") or self._term
            return answer
        except EtcdRefused:
            understood = True
            raise
        except NoAnswer as error:
            raise error.with_endpoint(endpoint) from None
        except SpeaksHttp2:
            raise NoAnswer.from_unavailable(ONLY_GRPC).with_endpoint(endpoint) from None
        except (OSError, EOFError, ValueError, RecursionError) as error:
            sent = connection is not None
            why = self._tls.explain(error) if self._tls is not None else None
            if why is None:
                raise NoAnswer(str(error) or type(error).__name__, perhaps_done=sent).with_endpoint(endpoint) from None
            is_permanent = connection is None or not connection.answered
            raise NoAnswer(*why, perhaps_done=sent, is_permanent=is_permanent).with_endpoint(endpoint) from None
        finally:
            if connection is not None and understood:
                self._keep_or_close(connection)
            elif connection is not None:
                connection.abort()

    async def _wait_for_member_failure(self, call: _EtcdCall, within_s: float, endpoint: Endpoint) -> None:
        """Return when a member is dead or has lost its leader.

        A request that it passed to that leader is lost.

        Its status waits while it commits to a slow disk (batchTxBuffered.commit, mvcc/backend). ``/version`` does not.
        """
        while True:
            probes = (self._probe(endpoint, path, call, within_s) for path in (STATUS, VERSION))
            status, runs = await asyncio.gather(*probes)
            if status is None and runs is None:
                return
            if status and (not knows_leader(status) or 0 < call.term < number_field(status, "raftTerm")):
                return
            await asyncio.sleep(call.per_try_s / 2)

    async def _diagnose(self, call: _EtcdCall, within_s: float) -> str:
        """Explain a missing answer from the status of each member."""
        problem = str(call.last_error or "no time was left")
        known = await asyncio.gather(*(self._probe(endpoint, STATUS, call, within_s) for endpoint in self.endpoints))
        if all(status is None for status in known):
            return f"it is out of reach ({len(known)} tried, the last one: {problem})"
        answering = [knows_leader(status) for status in known if status]
        if not answering or any(answering):
            return problem
        verb = "answers and knows" if len(answering) == 1 else "answer and know"
        return f"it has no quorum now ({len(answering)} of {len(known)} members {verb} no leader)"

    async def _probe(self, endpoint: Endpoint, path: str, call: _EtcdCall, within_s: float) -> Json | None:
        """Ask a member for its own state, which needs no quorum.

        Empty if it refuses, None if it does not answer.
        """
        connection: HttpConnection | None = None
        refused = False
        try:
            async with asyncio.timeout(within_s):
                connection = await self._connect(endpoint)
                status, raw = await connection.post(path, b"{}", call.request[2])  # with the token of the call
                refused = path == STATUS and status in _NO_LOGIN
                if refused:
                    return status_from_health((await connection.send("GET", _HEALTH, b"", HEADERS))[1])
            return {"leader": "0", **parse_answer(raw, status)}  # raft's word for none is left out of the answer
        except (EtcdRefused, NoAnswer):
            return {}
        except (TimeoutError, OSError, EOFError, ValueError, RecursionError, StoreUnavailable):
            return {} if refused else None
        finally:
            if connection is not None:
                connection.abort()

    async def _connect(self, endpoint: Endpoint) -> HttpConnection:
        tls = self._tls if endpoint.tls else None
        context = await tls.context() if tls is not None else None
        epoch = self._connection_epoch()
        idle = self._idle.get(endpoint, [])
        while idle:
            connection = idle.pop()
            if not connection.is_closed and connection.epoch == epoch:
                return connection
            connection.abort()
        name = tls.files.server_name if tls is not None else ""
        return await HttpConnection.open(endpoint, epoch, context, name or endpoint.host)

    def _connection_epoch(self) -> object:
        """Return a value that changes with the endpoints and certificates.

        A connection that was made under another value is not reused.
        """
        return self._epoch, self._tls.generation if self._tls is not None else 0

    def _keep_or_close(self, connection: HttpConnection) -> None:
        idle = self._idle.setdefault(connection.endpoint, [])
        if connection.reusable and len(idle) < MAX_IDLE and connection.epoch == self._connection_epoch():
            idle.append(connection)
        else:
            connection.abort()


def member_order(node: str, members: Sequence[Endpoint]) -> tuple[Endpoint, ...]:
    """Return the members in the order in which this node tries them.

    Each order is as likely as any other.
    """
    number, left, order = binascii.crc32(node.encode("utf-8", "surrogateescape")), list(members), list[Endpoint]()
    while node and left:
        number, at = divmod(number, len(left))
        order.append(left.pop(at))
    return (*order, *left)
