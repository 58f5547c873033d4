# SPDX-License-Identifier: GPL-2.0-or-later
"""asyncio's own loop, with its order of callbacks, but in virtual time and without descriptors."""

from __future__ import annotations

import asyncio
import errno
import struct
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from tools.simulation.scheduler import sleep, world

_OF_ROOT = SimpleNamespace(getsockopt=lambda *_: struct.pack("3i", 1, 0, 0))  # a socket, for SO_PEERCRED
_LOOK_S = 1.0  # the owner of a failed task has looked at it by then


class _Future(asyncio.Future[Any]):
    """The order of a set of futures must not depend on their addresses."""

    number = 0

    def __hash__(self) -> int:
        self.number = self.number or next(world.numbers)
        return self.number


class _Task(asyncio.Task[Any]):
    number = 0
    __hash__: Any = _Future.__hash__


class Connection(asyncio.Transport):
    """The end of a connection that the running loop has. ``sent`` gets what is written to it."""

    def __init__(self, protocol: asyncio.Protocol, sent: Callable[[Connection, bytes], object]) -> None:
        super().__init__({"socket": _OF_ROOT})
        self._protocol = protocol
        self._sent = sent
        self._loop = asyncio.get_running_loop()
        self._closed = False

    def write(self, data: Any) -> None:
        self._sent(self, bytes(data))

    def deliver(self, data: bytes | None) -> None:
        """Let bytes arrive from the peer. None resets the connection."""
        self._loop.call_soon_threadsafe(self._hear, data)

    def _hear(self, data: bytes | None) -> None:
        if data is None:
            self.abort(ConnectionResetError(errno.ECONNRESET, "Connection reset by peer"))
        elif not self._closed:
            self._protocol.data_received(data)

    def abort(self, error: OSError | None = None) -> None:
        if not self._closed:
            self._closed = True
            self._loop.call_soon(self._protocol.connection_lost, error)

    def close(self) -> None:
        self.abort()

    def is_closing(self) -> bool:
        return self._closed

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Nothing is buffered."""


class VirtualLoop(asyncio.SelectorEventLoop):
    """The loop of the thread that makes it. It is its own selector."""

    def __init__(self) -> None:
        asyncio.BaseEventLoop.__init__(self)
        self._selector = self
        self._thread = world.thread
        self._host = world.thread.process.host
        self._idle = False
        self._tasks: set[asyncio.Task[Any]] = set()
        self._failed_s: dict[asyncio.Task[Any], float] = {}
        self._idled_s = 0.0  # when it last had nothing to do
        self._readers: dict[object, Callable[[], object]] = {}
        self._accept: Callable[[], asyncio.Protocol] | None = None

    def time(self) -> float:
        return world.now - self._host.booted_s

    def select(self, timeout: float | None) -> tuple[()]:
        self._idle = timeout != 0
        if self._idle:
            self._note_failures()
        sleep(timeout)
        self._idle = False
        return ()

    def _note_failures(self) -> None:
        self._idled_s = world.now
        for task in list(filter(_Task.done, self._tasks)):
            self._tasks.remove(task)
            if task._log_traceback:
                self._failed_s[task] = world.now

    def _write_to_self(self) -> None:
        if self._idle:
            self._idle = False
            self._thread.wake()

    def create_future(self) -> asyncio.Future[Any]:
        return _Future(loop=self)

    def create_task(self, coro: Any, **more: Any) -> asyncio.Task[Any]:
        task = _Task(coro, loop=self, **more)
        self._tasks.add(task)
        return task

    def unheard(self, *, midway: bool = False) -> list[BaseException]:
        """List the exceptions of tasks that nobody has looked at.

        ``midway``: a fault interrupts the loop, so the owner of a task that has just failed may be about to look.
        """
        tasks = [*self._failed_s, *self._tasks]
        if midway and self.is_running():
            tasks = [task for task, at_s in self._failed_s.items() if self._idled_s - at_s > _LOOK_S]
        return list(filter(None, (task.exception() for task in tasks if task._log_traceback)))

    def add_reader(self, fd: Any, callback: Callable[..., object], *args: object) -> None:
        self._readers[fd] = callback

    def remove_reader(self, fd: Any) -> bool:
        return self._readers.pop(fd, None) is not None

    def readable(self, fd: int) -> None:
        """Tell the reader of a descriptor that it has data."""
        self.call_soon_threadsafe(lambda: fd in self._readers and self._readers[fd]())

    async def create_connection(self, protocol_factory: Any, host: Any = None, port: Any = None, **_: Any) -> Any:
        await asyncio.sleep(0.0005)
        return await self.create_unix_connection(protocol_factory, port)

    async def create_unix_connection(self, protocol_factory: Any, path: Any = None, **_: Any) -> Any:
        if path not in self._host.servers:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        protocol = protocol_factory()
        transport = self._host.servers[path](protocol)
        protocol.connection_made(transport)
        return transport, protocol

    async def create_unix_server(self, protocol_factory: Any, path: Any = None, **_: Any) -> Any:
        Path(path).touch()
        self._accept = protocol_factory
        return SimpleNamespace(close=lambda: setattr(self, "_accept", None))

    def call_server(self, request: bytes, answered: Callable[[bytes], object]) -> None:
        """Send one request to the socket on which this loop listens. Without one, the answer is empty."""

        def accept() -> None:
            if self._accept is None:
                answered(b"")
                return
            protocol = self._accept()
            protocol.connection_made(Connection(protocol, lambda _, data: answered(data)))
            protocol.data_received(request)

        self.call_soon_threadsafe(accept)
