# SPDX-License-Identifier: GPL-2.0-or-later
"""The control socket: one JSON object a line, one reply to one request.

Any client that may connect may read. Verbs with an effect are only for root of the initial user namespace, as the
kernel reports it (SO_PEERCRED, socket(7)); what a request claims about itself is ignored.

Members of the group cannot lock root out: only they are counted, and only they wait for one another. A client that does
not read its reply is disconnected, and everything kept for it is freed.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import socket
import struct
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from enforcer import __version__
from enforcer.audit.writer import AuditLog
from enforcer.daemon.base.batches import BATCH_SIZE, in_batches
from enforcer.daemon.control.command_users import Notice, attribute_to_user
from enforcer.daemon.control.events import EventPublisher
from enforcer.linux.files import reserve
from enforcer.util.errors import EnforcerError, FencingHint, PermissionRefused, UsageError
from enforcer.util.escape import to_json

log = logging.getLogger(__name__)
Answer = dict[str, object]
Verb = Callable[[Mapping[str, object]], Awaitable[Answer]]
PROTOCOL = 1  # grows when a request is understood in another way; a daemon without ``hello`` is older
MAX_BYTES = 65536  # of a request
MAX_LEVELS = 8  # of lists and objects inside one another
MAX_PEERS = 64  # but for root
MAX_ANSWERS = 8  # that are made or fetched at once, but for root
REQUEST_TIMEOUT_S = 30.0  # for a peer to send its request
SEND_TIMEOUT_S = 10.0  # for a peer to take an answer or a record


@dataclass(frozen=True, slots=True)
class ControlPeer:
    """A connected client. ``gone`` is done when it has closed the connection or sent extra data."""

    connection: socket.socket
    gone: asyncio.Future[bytes]


PeerVerb = Callable[[Mapping[str, object], ControlPeer], Awaitable[Answer]]


class ControlServer:
    """Serves verbs. ``reading`` verbs are for every peer, ``acting`` ones for root alone."""

    def __init__(
        self,
        path: Path,
        *,
        reading: Mapping[str, Verb],
        acting: Mapping[str, Verb],
        audit: AuditLog,
        group: int | None,
        event_publisher: EventPublisher,
        for_peer: Mapping[str, PeerVerb],
        notice: Notice,
    ) -> None:
        self._notice = notice
        self._path, self._audit, self._group = path, audit, group
        self._reading, self._acting = {"hello": self._hello, **reading}, acting
        self.for_peer = dict(for_peer)  # for root alone, and they want to know who asks
        self._event_publisher = event_publisher
        self._server: asyncio.Server | None = None
        self._peers = 0
        self._answers = asyncio.Semaphore(MAX_ANSWERS)

    async def start(self) -> None:
        """Listen on the socket. Raises OSError."""
        reserve.touch(self._path)  # so that an inode is free for the socket, also on a full filesystem
        self._path.unlink()
        try:
            self._server = await asyncio.start_unix_server(self._serve, str(self._path), limit=MAX_BYTES)
        except OSError as error:  # bind(2) names no file
            raise OSError(error.errno, error.strerror or str(error), str(self._path)) from None
        if self._group is not None:
            os.chown(self._path, 0, self._group)
        self._path.chmod(0o660)

    async def close(self) -> None:
        """Stop listening."""
        if self._server is not None:
            self._server.close()
            self._path.unlink(missing_ok=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        uid = _uid(writer)
        counted = int(uid != 0)
        self._peers += counted
        writer.transport.set_write_buffer_limits(0)  # drain() waits until the peer has taken everything
        try:
            if counted and self._peers > MAX_PEERS:
                await _send(writer, _error_reply(EnforcerError("too many clients at once", hint="try again")))
            else:
                await self._handle_request(reader, writer, uid)
        except (TimeoutError, ConnectionError):
            writer.transport.abort()  # what was not taken goes, too
        finally:
            self._peers -= counted
            writer.close()

    async def _handle_request(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, uid: int) -> None:
        """Read one request and answer it.

        Raises TimeoutError if the peer does not read the answer, and ConnectionError.
        """
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                request = _parse_request(await reader.readline())
        except (TimeoutError, ValueError, RecursionError):
            limits = f"at most {MAX_BYTES >> 10} KiB long, at most {MAX_LEVELS} lists or objects inside one another"
            hint = f"one JSON object on one line, {limits}"
            await _send(writer, _error_reply(UsageError("the request is not understood", hint=hint)))
            return
        verb = str(request.get("verb"))
        if verb == "follow":
            await self._follow(reader, writer)
            return
        if verb == "events":
            gone = asyncio.ensure_future(reader.read(1))
            try:
                await self._event_publisher.stream(request, partial(_send, writer), gone)
            finally:
                gone.cancel()
            return
        async with self._answers if uid else contextlib.nullcontext():
            try:
                if verb in self.for_peer:
                    data = await self._run_peer_verb(reader, writer, request, uid)
                else:
                    data = await self._run(verb, request, uid, _credentials(writer)[0])
                reply: Answer = {"ok": True, "data": data}
            except EnforcerError as error:
                reply = _error_reply(error)
            except Exception:
                log.exception("the verb %r failed", verb)
                reply = _error_reply(EnforcerError("an internal error", hint="journalctl -u enforcerd -n 50"))
            await _send(writer, reply)

    async def _run(self, verb: str, request: Mapping[str, object], uid: int, pid: int) -> Answer:
        if verb in self._reading:
            return await self._reading[verb](request)
        if verb not in self._acting:
            raise UsageError(f"unknown verb {verb!r}", hint="are enforcer and enforcerd of the same version?")
        _require_root(uid)
        async with attribute_to_user(pid, request, self._notice):
            return await self._acting[verb](request)

    async def _run_peer_verb(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, request: Mapping[str, object], uid: int
    ) -> Answer:
        _require_root(uid)
        gone = asyncio.ensure_future(reader.read(1))
        try:
            peer = ControlPeer(writer.get_extra_info("socket"), gone)
            return await self.for_peer[str(request.get("verb"))](request, peer)
        finally:
            gone.cancel()

    async def _hello(self, _request: Mapping[str, object]) -> Answer:
        """Return the protocol, version and verbs of this daemon."""
        return {
            "protocol": PROTOCOL,
            "version": __version__,
            "verbs": sorted({"follow", "events", *self._reading, *self._acting, *self.for_peer}),
        }

    async def _follow(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Send every record from now on until the peer goes; one that reads too slowly is dropped."""
        loop, records = asyncio.get_running_loop(), asyncio.Queue[Mapping[str, object]](1000)
        full = asyncio.Event()

        def put(record: Mapping[str, object]) -> None:
            try:
                records.put_nowait(dict(record))
            except asyncio.QueueFull:
                full.set()

        def hand_over(record: Mapping[str, object]) -> None:
            loop.call_soon_threadsafe(put, record)

        unsubscribe = self._audit.subscribe(hand_over)
        gone = asyncio.ensure_future(reader.read(1))
        try:
            while not gone.done() and not full.is_set():
                following = asyncio.ensure_future(records.get())
                await asyncio.wait({following, gone}, return_when=asyncio.FIRST_COMPLETED)
                if not following.done():
                    following.cancel()
                    break
                await _send(writer, following.result())
        finally:
            unsubscribe()
            gone.cancel()


def _require_root(uid: int) -> None:
    """Raise PermissionRefused unless the uid is root's."""
    if uid != 0:
        raise PermissionRefused("only root may do that", hint="run it as root")


async def _send(writer: asyncio.StreamWriter, answer: Mapping[str, object]) -> None:
    """Send one reply. Raises TimeoutError if the peer does not read it, and ConnectionError."""
    writer.write((await _encode_json(answer)).encode() + b"\n")
    async with asyncio.timeout(SEND_TIMEOUT_S):
        await writer.drain()


async def _encode_json(value: object, levels: int = 2) -> str:
    """Encode like ``to_json``, but long lists of a reply's data in portions, so the gate does not wait."""
    if isinstance(value, list) and len(value) > BATCH_SIZE:
        return "[" + ",".join([to_json(item) async for item in in_batches(value)]) + "]"
    if levels and isinstance(value, dict) and (levels == 1 or "data" in value):
        return (
            "{"
            + ",".join([f"{to_json(key)}:{await _encode_json(item, levels - 1)}" for key, item in value.items()])
            + "}"
        )
    return to_json(value)


def _error_reply(error: EnforcerError) -> Answer:
    fencing = {"fencing": vars(error.hint)} if isinstance(error.hint, FencingHint) else {}
    return {"ok": False, "error": str(error), "hint": error.hint, "exit": int(error.exit_code), **fencing}


def _parse_request(line: bytes) -> dict[str, object]:
    """Parse one request line. Raises ValueError, RecursionError."""
    value = json.loads(line)
    if not isinstance(value, dict) or _nesting_depth(value) > MAX_LEVELS:
        raise ValueError("no object, or one that is nested too deep")
    return value


def _nesting_depth(value: object) -> int:
    inside = value.values() if isinstance(value, dict) else value if isinstance(value, list) else None
    return 0 if inside is None else 1 + max(map(_nesting_depth, inside), default=0)


def _uid(writer: asyncio.StreamWriter) -> int:
    return _credentials(writer)[1]


def _credentials(writer: asyncio.StreamWriter) -> tuple[int, int]:
    peer: socket.socket = writer.get_extra_info("socket")
    pid, uid, _gid = struct.unpack("3i", peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return pid, uid
