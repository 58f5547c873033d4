# SPDX-License-Identifier: GPL-2.0-or-later
"""Puts the simulated operating system behind Python's standard library. It cannot be undone, so it is for a fork.

Nothing of the product is replaced here. All else reaches it as an argument of ``StartOptions`` or ``Keeper``.
"""

from __future__ import annotations

import builtins
import datetime
import errno
import fcntl
import gc
import io
import os
import queue
import random
import re
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Generic, Self, TypeVar

from tools.simulation.machine import full_filesystems
from tools.simulation.scheduler import Lock, Thread, sleep, world

FIRST_PID = 50_000_000  # above PID_MAX_LIMIT, so it is no process of this machine
_T = TypeVar("_T")
_EPOCH_S = 1_700_000_000  # before the times of real files, or fresh drafts would be swept away
_OWN_PROC = re.compile(r"/proc/(5\d{7}|sys/kernel/random/boot_id|cpuinfo|filesystems)")
_OUTSIDE = frozenset({"socket.__new__", "subprocess.Popen", "os.kill", "os.posix_spawn", "_thread.start_new_thread"})


def install() -> None:
    gc.disable()  # its moments depend on what the process did before the fork
    sys.addaudithook(_stay_inside)
    random.seed(world.seed)
    os.environ.clear()
    listdir = os.listdir
    vars(os).update(
        urandom=world.dice("urandom").randbytes,
        fsync=_sync,
        fdatasync=_sync,
        uname=lambda: SimpleNamespace(nodename=world.thread.process.host.name, release="6.12", machine="x86_64"),
        listdir=lambda path: sorted(listdir(path)),  # each filesystem has its own order
        open=_with_own_proc(os.open),
    )
    for module in (io, builtins):
        vars(module)["open"] = _with_own_proc(module.open)
    full_filesystems.install()
    vars(fcntl).update(flock=_flock)
    vars(gc).update(collect=lambda _: 0)
    vars(threading).update(Thread=Thread, Lock=Lock, _allocate_lock=Lock, _CRLock=None, _time=_uptime)
    vars(threading).update(get_ident=lambda: world.thread.number)
    vars(queue).update(time=_uptime, SimpleQueue=_SimpleQueue)
    vars(time).update(monotonic=_uptime, monotonic_ns=_uptime_ns, clock_gettime_ns=_uptime_ns, sleep=sleep)
    vars(time).update(perf_counter=_uptime, perf_counter_ns=_uptime_ns, pthread_getcpuclockid=lambda _: 0)
    vars(time).update(time=lambda: _EPOCH_S + world.now, time_ns=lambda: int(time.time() * 1e9))
    for names in [vars(module) for name, module in sys.modules.items() if name.startswith("enforcer.")]:
        if names.get("datetime") is datetime.datetime:  # "from ... import" has bound these already
            names["datetime"] = _Datetime
        if "SimpleQueue" in names:
            names["SimpleQueue"] = _SimpleQueue


def _stay_inside(event: str, _args: object) -> None:
    if event in _OUTSIDE:
        world.wrong("simulation", f"the product has tried {event}")
        raise PermissionError(f"no {event} in a simulation")


def _uptime() -> float:
    return world.now - world.thread.process.host.booted_s


def _uptime_ns(_clock: int = 0) -> int:
    return int((world.now - world.thread.process.host.booted_s) * 1e9)


def _sync(_fd: int) -> None:
    sleep(world.thread.process.host.sync_s())


def _with_own_proc(call: Callable[..., _T]) -> Callable[..., _T]:
    def in_root(path: Any, *args: object, **more: object) -> _T:
        if _OWN_PROC.match(str(path)):
            path = f"{world.thread.process.host.root}{path}"
        return call(path, *args, **more)

    return in_root


def _flock(file: Any, operation: int) -> None:
    """A real lock would outlive a process that is killed here. The product never waits in this call."""
    process = world.thread.process
    inode = os.fstat(file if isinstance(file, int) else file.fileno()).st_ino
    owner = process.host.locks.get(inode)
    if operation == fcntl.LOCK_UN:
        if owner is process:
            del process.host.locks[inode]
    elif owner is not None and owner.alive:
        raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
    elif operation & fcntl.LOCK_EX:
        process.host.locks[inode] = process


class _Datetime(datetime.datetime):
    @classmethod
    def now(cls, tz: datetime.tzinfo | None = None) -> Self:
        return cls.fromtimestamp(time.time(), tz)


class _SimpleQueue(Generic[_T]):
    """The queue of the pools of threads. Python's own waits in C."""

    def __init__(self) -> None:
        self._items = deque[_T]()
        self._waiting: list[Thread] = []

    def put(self, item: _T) -> None:
        self._items.append(item)
        if self._waiting:
            self._waiting.pop().wake()

    def get(self, block: bool = True) -> _T:
        while not self._items:
            if not block:
                raise queue.Empty
            self._waiting.append(world.thread)
            sleep(None)
        return self._items.popleft()

    def get_nowait(self) -> _T:
        return self.get(block=False)
