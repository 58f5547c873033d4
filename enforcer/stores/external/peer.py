# SPDX-License-Identifier: GPL-2.0-or-later
"""The connection to an external lease store: a program that we start, or a unix socket.

Every request bears an id and waits for nobody but its own answer, each within the budget of its caller: a slow answer
holds up no other. A peer that breaks the form of a line (no JSON, another schema, too long, an id that was never given)
cannot be trusted about any open request: the connection is closed, all callers get the reason, and the next call makes
a new one. The same happens to a peer that owes answers and has been silent for ``HUNG_S``. A program that is only slow
gets six times as long.

A program is started without a shell, in a session of its own, with an environment of nothing but PATH and LANG; the end
of its standard input tells it to end. One that dies at once is started again after ``PAUSE_S``, not at once. A socket
must be served by root or by our own user, as the kernel says (SO_PEERCRED, unix(7)), not the peer.

An answer to a request that nobody waits for any more goes to ``on_late``: the peer may have granted meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import socket
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from enforcer.linux.activity import ActivityMonitor
from enforcer.linux.processes import run_async
from enforcer.stores.external import protocol
from enforcer.util.errors import StoreUnavailable
from enforcer.util.escape import for_terminal
from enforcer.util.redact import only_program

log = logging.getLogger(__name__)

CONNECT_S = 5.0  # for starting or reaching the peer and its hello
HUNG_S = 10.0  # of silence with answers owed
PAUSE_S = 1.0  # between two starts of a program
STOP_S = 1.0  # that a program has to end by itself
MAX_OWED = 1000  # requests without an answer
MAX_UNSENT_BYTES = 8 << 20
SHOWN_CHARS = 120  # of the peer's name in a sentence
ENVIRONMENT = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}
PEERCRED = struct.Struct("3i")  # struct ucred: pid, uid, gid

PeerAnswer = dict[str, Any]
OnLate = Callable[[PeerAnswer], None]


@dataclass(slots=True)
class _PeerConnection:
    """One connection, from its start until it is closed."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    process: asyncio.subprocess.Process | None = None
    task: asyncio.Task[None] | None = None
    waiting: dict[int, tuple[asyncio.Future[PeerAnswer], OnLate | None]] = field(default_factory=dict)
    owed: dict[int, OnLate | None] = field(default_factory=dict)  # nobody waits for these any more
    last_id: int = 0
    quiet_since: float = 0.0
    activity: ActivityMonitor | None = None  # of the program, since the silence began
    worked_at: float = float("-inf")
    optional_calls: frozenset[str] = frozenset()
    closed_reason: str = ""  # why it is over


class ExternalPeer:
    """The client of one external store.

    ``hello`` is the body of the first request on every connection.
    """

    def __init__(
        self, hello: Mapping[str, Any], *, command: Sequence[str] = (), path: str = "", schema: int = protocol.SCHEMA
    ) -> None:
        self.schema = schema
        name = only_program(command[0]) if command else path  # refusals have it, and an argument may be a password
        self.description = f"the external lease store {for_terminal(name, SHOWN_CHARS)}"
        self.hint = f"look at its own log; {'enforcerd starts it again' if command else 'restart it'}"
        self._hello, self._command, self._path = hello, tuple(command), path
        self._connection: _PeerConnection | None = None
        self._opening: asyncio.Task[_PeerConnection] | None = None
        self._not_before = 0.0
        self._last_close_reason = ""  # the last line was cut
        self._stopping: set[asyncio.Task[None]] = set()
        self._closed = False
        self.state_bytes = 0  # of the last answer to ``who``

    async def call(
        self, call: str, body: Mapping[str, Any], *, budget_s: float, on_late: OnLate | None = None
    ) -> PeerAnswer:
        """Send one request and return its answer. Raises StoreUnavailable, at the latest after ``budget_s`` seconds.

        ``on_late`` is called, on the loop, with an answer that comes when the caller has given up.
        """
        try:
            async with asyncio.timeout(budget_s):
                connection = await self._ensure_connected()
                return await self._send(connection, call, body, on_late)
        except TimeoutError:
            self._disconnect_if_hung()
            raise self.timeout_error(budget_s) from None

    async def supports(self, call: str, *, budget_s: float) -> bool:
        """Return True if the peer has named this optional call. Raises StoreUnavailable."""
        try:
            async with asyncio.timeout(budget_s):
                return call in (await self._ensure_connected()).optional_calls
        except TimeoutError:
            raise self.timeout_error(budget_s) from None

    async def close(self) -> None:
        """Close the connection, and stop a program that we started, gently at first."""
        self._closed = True
        if self._opening is not None:
            self._opening.cancel()
            await asyncio.gather(self._opening, return_exceptions=True)
        if self._connection is not None:
            self._disconnect(self._connection, "was closed", gently=True)
        await asyncio.gather(*self._stopping, return_exceptions=True)

    def make_error(self, problem: str) -> StoreUnavailable:
        """Build the error that names the peer, its ``problem``, and where to look."""
        return StoreUnavailable(f"{self.description} {problem}", hint=self.hint)

    def timeout_error(self, budget_s: float) -> StoreUnavailable:
        """Build the error for a timeout. Without a connection, it adds why the last one ended."""
        before = (
            f"; before, it {self._last_close_reason}" if self._connection is None and self._last_close_reason else ""
        )
        return self.make_error(f"did not answer within {budget_s:.1f} s{before}")

    # -- requests and answers ------------------------------------------------------------------------------------

    async def _send(
        self, connection: _PeerConnection, call: str, body: Mapping[str, Any], on_late: OnLate | None
    ) -> PeerAnswer:
        if connection.closed_reason:
            raise self.make_error(connection.closed_reason)
        unsent = connection.writer.transport.get_write_buffer_size()
        if len(connection.waiting) + len(connection.owed) >= MAX_OWED or unsent > MAX_UNSENT_BYTES:
            raise self.make_error(f"owes {len(connection.waiting) + len(connection.owed)} answers")
        number = connection.last_id = connection.last_id + 1
        try:
            data = protocol.encode_request(number, call, body, self.schema)
        except protocol.ProtocolViolation as error:
            raise StoreUnavailable(str(error)) from None
        loop = asyncio.get_running_loop()
        if not connection.waiting and not connection.owed:
            connection.quiet_since = loop.time()
        future: asyncio.Future[PeerAnswer] = loop.create_future()
        connection.waiting[number] = (future, on_late)
        connection.writer.write(data)
        try:
            return await future
        finally:
            if connection.waiting.pop(number, None) is not None and not connection.closed_reason:
                connection.owed[number] = on_late

    async def _read_answers(self, connection: _PeerConnection) -> None:
        try:
            while data := await connection.reader.readline():
                if not data.endswith(b"\n"):
                    break  # it ended in the middle of a line
                self._on_answer(connection, data)
            reason = "ended"
        except protocol.ProtocolViolation as error:
            reason = f"talks nonsense: {error}"
        except ValueError:  # StreamReader.readline
            reason = f"talks nonsense: a line of more than {protocol.LINE_BYTES} bytes"
            self.state_bytes = protocol.LINE_BYTES
        except OSError as error:
            reason = f"is gone: {error.strerror}"
        self._disconnect(connection, reason)

    def _on_answer(self, connection: _PeerConnection, data: bytes) -> None:
        number, body = protocol.parse_line(data, self.schema)
        connection.quiet_since = asyncio.get_running_loop().time()
        connection.activity = None
        if body.get("answer") == "state":
            self.state_bytes = len(data)
        if number in connection.waiting:
            future, _ = connection.waiting.pop(number)
            if not future.done():
                future.set_result(body)
        elif number in connection.owed:
            on_late = connection.owed.pop(number)
            if on_late is not None:
                on_late(body)
        else:
            raise protocol.ProtocolViolation("an answer that nobody asked for")

    def _disconnect_if_hung(self) -> None:
        connection = self._connection
        if connection is None or not (connection.waiting or connection.owed):
            return
        now = asyncio.get_running_loop().time()
        silent_s = now - connection.quiet_since
        if connection.process is not None and silent_s >= HUNG_S / 5:
            connection.activity = connection.activity or ActivityMonitor(connection.process.pid)
            if connection.activity.has_progressed():
                connection.worked_at = now
        if silent_s >= 6 * HUNG_S or min(silent_s, now - connection.worked_at) >= HUNG_S:
            self._disconnect(connection, f"has been silent for {silent_s:.0f} s")

    # -- the line's beginning and end ----------------------------------------------------------------------------

    async def _ensure_connected(self) -> _PeerConnection:
        self._disconnect_if_hung()
        if self._closed:
            raise self.make_error("was closed")
        if self._connection is not None:
            return self._connection
        if self._opening is None:
            self._opening = asyncio.create_task(self._open())
            self._opening.add_done_callback(self._on_opened)
        return await asyncio.shield(self._opening)  # who gives up does not stop it for the others

    def _on_opened(self, task: asyncio.Task[_PeerConnection]) -> None:
        self._opening = None
        if not task.cancelled():
            task.exception()  # whoever waited has received it; perhaps nobody did

    async def _open(self) -> _PeerConnection:
        loop = asyncio.get_running_loop()
        if self._command:
            await asyncio.sleep(max(0.0, self._not_before - loop.time()))
            self._not_before = loop.time() + PAUSE_S
        try:
            async with asyncio.timeout(CONNECT_S):
                connection = await (self._start() if self._command else self._connect())
        except TimeoutError:
            raise self.make_error(f"could not be reached within {CONNECT_S:.0f} s") from None
        except OSError as error:
            problem = "started" if self._command else "reached"
            raise self.make_error(f"cannot be {problem}: {error.strerror or error}") from None
        connection.task = asyncio.create_task(self._read_answers(connection))
        try:
            async with asyncio.timeout(CONNECT_S):
                body = await self._send(connection, "hello", self._hello, None)
            if protocol.answer_kind(body) in ("unknown", "lost"):
                reason, remedy = protocol.read_reason(body)
                raise StoreUnavailable(
                    f"{self.description} does not serve this node: {reason}", hint=remedy or self.hint
                )
            if protocol.answer_kind(body) != "hello":
                raise protocol.ProtocolViolation("no hello in answer to hello")
            name, connection.optional_calls = protocol.read_hello(body)
        except TimeoutError:
            self._disconnect(connection, f"did not say hello within {CONNECT_S:.0f} s")
        except protocol.ProtocolViolation as error:
            self._disconnect(connection, f"talks nonsense: {error}")
        except BaseException:
            self._disconnect(connection, "was left before its hello")
            raise
        if connection.closed_reason:
            raise self.make_error(connection.closed_reason)
        log.info("%s is %s", self.description, name)
        self._connection = connection
        return connection

    async def _start(self) -> _PeerConnection:
        process = await run_async.start(
            *self._command,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env=ENVIRONMENT,
            own_session=True,
            limit=protocol.LINE_BYTES,
        )
        assert process.stdin is not None and process.stdout is not None
        return _PeerConnection(process.stdout, process.stdin, process)

    async def _connect(self) -> _PeerConnection:
        reader, writer = await asyncio.open_unix_connection(self._path, limit=protocol.LINE_BYTES)
        peer = writer.get_extra_info("socket")
        _, uid, _ = PEERCRED.unpack(peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, PEERCRED.size))
        if uid not in (0, os.geteuid()):
            writer.transport.abort()
            raise self.make_error(f"is served by user {uid}, who is neither root nor this process's own")
        return _PeerConnection(reader, writer)

    def _disconnect(self, connection: _PeerConnection, reason: str, *, gently: bool = False) -> None:
        if connection.closed_reason:
            return
        connection.closed_reason = self._last_close_reason = reason
        if self._connection is connection:
            self._connection = None
        if connection.task is not None and connection.task is not asyncio.current_task():
            connection.task.cancel()
        for future, _ in list(connection.waiting.values()):
            if not future.done():
                future.set_exception(self.make_error(reason))
        connection.owed.clear()
        if not gently:
            if not connection.writer.transport.is_closing():  # of a program that ended it is over already
                connection.writer.transport.abort()
            log.warning("%s %s", self.description, reason)
        ending = asyncio.create_task(self._stop(connection, gently))
        self._stopping.add(ending)
        ending.add_done_callback(self._stopping.discard)

    async def _stop(self, connection: _PeerConnection, gently: bool) -> None:
        connection.writer.close()
        process = connection.process
        if process is None:
            with contextlib.suppress(OSError, TimeoutError):
                async with asyncio.timeout(STOP_S):
                    await connection.writer.wait_closed()
            return
        if gently:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(STOP_S):
                    await process.wait()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # its own session: what it started goes with it
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STOP_S):
                await process.wait()
