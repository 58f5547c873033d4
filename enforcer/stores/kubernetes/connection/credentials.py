# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps the credential of ``[store] exec_file`` or ``token_file`` fresh. It stays in memory.

A request starts the next fetch when half of the credential's time is over, and does not wait for it. Only a request
without a valid credential waits. A 401 starts a fetch too, but the old credential stays until there is a new one: the
server's own authenticator may have failed for a moment.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import math
import os
import stat
import threading
import time
from asyncio.subprocess import Process
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from pathlib import Path
from shlex import quote
from typing import TypeVar

from enforcer.linux.processes import run_async
from enforcer.settings import StoreSettings
from enforcer.stores.http.tls import Tls, TlsFiles
from enforcer.stores.kubernetes.connection.exec_plugin import MAX_BYTES, TOKEN, ExecPlugin, PluginFailed
from enforcer.util.clock import boot_ns
from enforcer.util.errors import Hint, StoreUnavailable

log = logging.getLogger(__name__)
_T = TypeVar("_T")
_READ_AGAIN_S = 60.0  # a token file, as client-go does
_MIN_LIFE_S = 2.0  # the server judges a credential that looks expired at once: our clock may be wrong
_FIRST_PAUSE_S = 1.0
_MAX_PAUSE_S = 16.0
_SET_UP = "run enforcer setup --kubernetes again"


@dataclass(frozen=True, slots=True)
class Credential:
    """A token or a client certificate, with its lifetime.

    ``tls`` presents the certificate in ``pem``. The times are on the boot clock.
    """

    token: str = field(default="", repr=False)
    pem: bytes = field(default=b"", repr=False)
    tls: Tls | None = field(default=None, compare=False)
    stale_s: float = field(default=math.inf, compare=False)
    expires_s: float = field(default=math.inf, compare=False)


class Credentials:
    """The source of this node's credential.

    It belongs to one event loop. With ``cert`` and ``key`` in the settings, its credential is empty and never expires.
    """

    def __init__(self, store: StoreSettings) -> None:
        self.source = (store.exec_file, store.token_file)
        self._store = store
        self._current = None if any(self.source) else Credential()
        self._refused: Credential | None = None
        self._error: StoreUnavailable | None = None  # of the last fetch
        self._fetching: asyncio.Task[None] | None = None
        self._child: Process | None = None
        self._pause_s = 0.0
        self._pause_ends_s = 0.0

    @property
    def awaited_source(self) -> str:
        """The name of the source if requests wait for it; else ""."""
        if self._fetching is None or self._valid() not in (None, self._refused):
            return ""
        return "the exec plug-in" if self._store.exec_file else self._store.token_file

    def check(self) -> None:
        """Read the file at once, and run nothing. Raises StoreUnavailable."""
        if self._store.exec_file:
            _read_plugin(self._store.exec_file)
        elif self._store.token_file:
            _read_token(self._store.token_file)

    async def current(self) -> Credential:
        """Return a valid credential. Raises StoreUnavailable. The caller limits the wait, and the fetch goes on."""
        if valid := self._valid():
            if _now_s() >= valid.stale_s:
                self._fetch_soon()
            return valid
        if self._error is None:
            self._pause_ends_s = 0.0
        await self._wait_for_fetch()
        if self._error or self._current is None:
            # Each raise would lengthen the traceback.
            raise (self._error or StoreUnavailable("the credential was not fetched")).with_traceback(None)
        return self._current

    def mark_accepted(self, used: Credential) -> None:
        """Note that the server knows this credential."""
        self._refused = None
        if used is self._current and self._error is None:
            self._pause_s = 0.0
            self._pause_ends_s = 0.0

    async def refresh_after_refusal(self, refused: Credential) -> bool:
        """Fetch after a 401, and return True if there is another credential now.

        Raises StoreUnavailable.
        """
        if any(self.source) and refused == self._current:
            self._refused = refused
            await self._wait_for_fetch()
            if self._error:
                raise self._error.with_traceback(None)
        return refused != self._current

    def close(self) -> None:
        """End a plug-in that runs."""
        if self._fetching is not None:
            self._fetching.cancel()
            self._fetching = None
        if self._child is not None and self._child.returncode is None:
            run_async.kill_group(self._child)

    def _valid(self) -> Credential | None:
        return self._current if self._current is not None and _now_s() < self._current.expires_s else None

    def _fetch_soon(self) -> None:
        if self._fetching is None and _now_s() >= self._pause_ends_s:
            self._fetching = asyncio.create_task(self._fetch())

    async def _wait_for_fetch(self) -> None:
        self._fetch_soon()
        if self._fetching is not None:
            await asyncio.wait({self._fetching})

    async def _fetch(self) -> None:
        """Fetch a new credential.

        Each fetch lengthens the pause before the next, until the server has accepted its result.
        """
        try:
            self._current = await (self._fetch_from_plugin() if self._store.exec_file else self._fetch_from_file())
            self._error = None
        except StoreUnavailable as error:
            if self._valid() and str(error) != str(self._error):
                log.warning("%s; the last credential stays in use", error)
            self._error = error
        finally:
            if self._fetching is asyncio.current_task():
                self._fetching = None
        self._pause_s = min(2 * self._pause_s or _FIRST_PAUSE_S, _MAX_PAUSE_S)
        self._pause_ends_s = _now_s() + self._pause_s

    async def _fetch_from_file(self) -> Credential:
        token = await _in_own_thread(lambda: _read_token(self._store.token_file))
        return Credential(token, stale_s=_now_s() + _READ_AGAIN_S)

    async def _fetch_from_plugin(self) -> Credential:
        store = self._store
        fetch = asyncio.current_task()

        def started(child: Process) -> None:
            self._child = child
            if self._fetching is not fetch:  # it was closed meanwhile
                run_async.kill_group(child)
            with contextlib.suppress(OSError):  # the protection from the OOM killer is for the daemons alone
                Path(f"/proc/{child.pid}/oom_score_adj").write_text("0")

        plugin = await _in_own_thread(lambda: _read_plugin(store.exec_file))
        printed = plugin.read(await _in_own_thread(lambda: plugin.run(store.ca, started)))
        tls = self._current.tls if self._current and self._current.pem == printed.pem else None
        if printed.pem and tls is None:
            tls = Tls(TlsFiles(store.ca, server_name=store.server_name), printed.pem)
            try:
                await tls.context()
            except StoreUnavailable as error:
                raise PluginFailed(plugin.program, f"has run, but {error}") from None
        life_s = math.inf if printed.expires is None else max(printed.expires - time.time(), _MIN_LIFE_S)
        return Credential(printed.token, printed.pem, tls, _now_s() + life_s / 2, _now_s() + life_s)


def _now_s() -> float:
    return boot_ns() / 1e9


async def _in_own_thread(work: Callable[[], _T]) -> _T:
    """Run blocking work in a daemon thread of its own.

    The loop's few threads are for the names of hosts, and the end of the process would wait for them.
    """
    done: Future[_T] = Future()

    def run() -> None:
        if done.set_running_or_notify_cancel():
            try:
                done.set_result(work())
            except BaseException as error:
                done.set_exception(error)

    try:
        threading.Thread(target=run, name="credential", daemon=True).start()
    except RuntimeError as error:
        raise StoreUnavailable(f"the credential cannot be fetched: {error}", hint=Hint.DOCTOR) from None
    return await asyncio.wrap_future(done)


def _content(path: str) -> tuple[bytes, os.stat_result]:
    try:
        # O_NONBLOCK: a fifo in its place must not hold up the fetch for ever
        with open(os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOCTTY), "rb") as stream:
            found = os.fstat(stream.fileno())
            if not stat.S_ISREG(found.st_mode) or found.st_size > MAX_BYTES:
                raise StoreUnavailable(f"{path} is not a regular file of at most 1 MiB", hint=_SET_UP)
            return stream.read(MAX_BYTES), found
    except OSError as error:
        raise StoreUnavailable(f"{path} cannot be read: {error.strerror}", hint=_SET_UP) from None


def _read_token(path: str) -> str:
    token = _content(path)[0].decode("latin-1").strip()
    if not TOKEN.fullmatch(token):
        raise StoreUnavailable(f"{path} holds no token", hint="write the token into it, and nothing else")
    return token


def _read_plugin(path: str) -> ExecPlugin:
    content, found = _content(path)
    if found.st_uid not in (0, os.geteuid()) or found.st_mode & 0o022:
        message = f"{path} names a program that root runs, and others can change it"
        raise StoreUnavailable(message, hint=f"chown root {quote(str(path))}; chmod 600 {quote(str(path))}")
    try:
        table = json.loads(content)
    except (ValueError, RecursionError):
        raise StoreUnavailable(f"{path} is not JSON", hint=_SET_UP) from None
    try:
        plugin = ExecPlugin.parse(table)
    except ValueError as error:
        raise StoreUnavailable(f"the exec plug-in in {path} {error}", hint=_SET_UP) from None
    if not plugin.program.startswith("/"):
        raise StoreUnavailable(f"the command in {path} is not an absolute path", hint=_SET_UP)
    return plugin
