# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs a command on an event loop, with limits on its time and its output, and without a shell."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from asyncio.subprocess import DEVNULL, Process
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from enforcer.linux.descriptors import memfd_create
from enforcer.linux.processes import priority

UNLIMITED = 1 << 62
_REAPERS: set[asyncio.Task[int]] = set()  # waits for children that have outlived SIGKILL


class TooMuchOutput(ValueError):
    """A command printed more than its limit, and was killed.

    ``survivor`` is its pid if it is still there, else 0.
    """

    def __init__(self, survivor: int) -> None:
        super().__init__("it printed too much")
        self.survivor = survivor


class OutputTail:
    """Drains a pipe and keeps its tail."""

    def __init__(self, fd: int, keep: int, max_bytes: int) -> None:
        self._fd, self._kept, self._bytes_read = fd, bytearray(), 0
        self._keep, self._max_bytes = keep, max_bytes
        self.too_much = asyncio.Event()

    def start(self) -> None:
        asyncio.get_running_loop().add_reader(self._fd, self._read_chunk)

    def stop(self) -> None:
        asyncio.get_running_loop().remove_reader(self._fd)

    def drain(self) -> bytes:
        """Read all available output, and return the kept tail."""
        while self._read_chunk():
            pass
        return bytes(self._kept)

    def _read_chunk(self) -> bool:
        try:
            piece = os.read(self._fd, 1 << 16)
        except BlockingIOError:
            return False
        self._bytes_read += len(piece)
        self._kept += piece
        del self._kept[: -self._keep]
        if self._bytes_read > self._max_bytes:
            self.too_much.set()
        if not piece or self._bytes_read > self._max_bytes:
            self.stop()
            return False
        return True


def kill_child(child: Process) -> None:
    """Kill the child if it still runs, and nothing that it has started."""
    if child.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            child.kill()


def kill_group(child: Process) -> None:
    """Kill the process group of a child that has its own session, even if the child has ended."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(child.pid, signal.SIGKILL)


async def start(*command: str, own_session: bool, **options: Any) -> Process:
    """Start a program with normal priority.

    ``options`` are for ``asyncio.create_subprocess_exec``. Raises OSError.
    """
    with priority.normal_priority() as needs_session:
        asyncio.get_running_loop().call_soon(priority.restore_priority)  # the child is made before the first wait
        return await asyncio.create_subprocess_exec(*command, start_new_session=own_session or needs_session, **options)


async def run(
    command: Sequence[str],
    within_s: float,
    *,
    keep: int,
    most: int = UNLIMITED,
    with_errors: bool = False,
    errors_to: int = DEVNULL,
    reads: bytes | None = None,
    env: Mapping[str, str] | None = None,
    umask: int = -1,
    own_session: bool = False,
    started: Callable[[Process], None] | None = None,
    kill: Callable[[Process], None] = kill_child,
    end_s: float | None = 1.0,
) -> tuple[int, bytes]:
    """Run a command in ``/``, and return its exit code and the last ``keep`` bytes of its output.

    A negative code is a signal. Raises TimeoutError after ``within_s``, TooMuchOutput after ``max_bytes``, and OSError
    if it cannot be started. Standard error counts as output ``with_errors``, and goes to ``errors_to`` otherwise.
    Standard input holds ``input_data``, in a file that exists only in memory. A process that the command leaves behind
    is not waited for.

    ``kill`` is called however the run ends. A child that waits for a dead disk outlives that: after ``reap_timeout_s``
    it is reaped in the background.
    """
    with contextlib.ExitStack() as stack:
        ours, theirs = os.pipe2(os.O_CLOEXEC)
        stack.callback(os.close, ours)
        with contextlib.ExitStack() as for_child:
            for_child.callback(os.close, theirs)
            os.set_blocking(ours, False)
            child = await start(
                *command,
                stdin=DEVNULL if reads is None else _memory_file(reads, for_child),
                stdout=theirs,
                stderr=theirs if with_errors else errors_to,
                env=env,
                cwd="/",
                umask=umask,
                own_session=own_session,
            )
        tail = OutputTail(ours, keep, most)
        stack.callback(tail.stop)
        try:
            tail.start()
            if started is not None:
                started(child)
            async with asyncio.timeout(within_s):
                await _wait_for_exit_or_overflow(child, tail.too_much)
        finally:
            kill(child)
            await _reap(child, end_s)
        output = tail.drain()
        if child.returncode is None or tail.too_much.is_set():
            raise TooMuchOutput(child.pid if child.returncode is None else 0)
        return child.returncode, output


def _memory_file(data: bytes, stack: contextlib.ExitStack) -> int:
    file = stack.enter_context(open(memfd_create("input"), "w+b"))  # noqa: SIM115, the stack closes
    file.write(data)
    file.seek(0)
    return file.fileno()


async def _wait_for_exit_or_overflow(child: Process, too_much: asyncio.Event) -> None:
    """Wait until the child has ended or has printed too much."""
    waits = {asyncio.ensure_future(child.wait()), asyncio.ensure_future(too_much.wait())}
    try:
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for wait in waits:
            wait.cancel()


async def _reap(child: Process, reap_timeout_s: float | None) -> None:
    if child.returncode is None:
        wait = asyncio.ensure_future(child.wait())
        _REAPERS.add(wait)
        wait.add_done_callback(_REAPERS.discard)
        await asyncio.wait({wait}, timeout=reap_timeout_s)
