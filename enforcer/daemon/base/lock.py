# SPDX-License-Identifier: GPL-2.0-or-later
"""The lock that lets only one daemon run. It ends when its daemon is killed, also if a thread of that one hangs.

A lock lasts as long as any thread has its file open, and threads share their open files. A thread that waits for a dead
disk cannot be ended. So the lock is held by a thread with files of its own, which only sleeps.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from enforcer.kernel import upcall_mount
from enforcer.linux.files import atomic_file
from enforcer.node import lingering
from enforcer.util.errors import EnforcerError

LOCK, KILLED = "enforcerd.lock", "enforcerd.killed"  # in the run directory
_CLONE_FILES = 0x400  # include/uapi/linux/sched.h


@contextlib.contextmanager
def held(run_dir: Path) -> Iterator[None]:
    """Hold the lock. Raises EnforcerError if another daemon does, and OSError."""
    run_dir.mkdir(parents=True, exist_ok=True)
    with contextlib.ExitStack() as end, open(str(run_dir / LOCK), "a+b", buffering=0, opener=_open_private) as file:
        before = _lock(file.fileno())
        still_there = [pid for pid in dict.fromkeys((*killed(run_dir), *before)) if lingering.killed_threads(pid)]
        if still_there:  # its connection is open too, and the keeper would take its silence for ours
            atomic_file.write(run_dir / KILLED, " ".join(map(str, still_there)))
            upcall_mount.abort(run_dir)
        else:
            (run_dir / KILLED).unlink(missing_ok=True)
        file.truncate(0)
        try:
            file.write(f"{os.getpid()}\n".encode())
        except OSError as error:
            raise OSError(error.errno, error.strerror, file.name) from None
        if end.enter_context(_in_own_thread(file.fileno())):
            file.close()
        yield


def killed(run_dir: Path) -> list[int]:
    """List the earlier daemons of which a thread was left when this one began."""
    try:
        return _pids((run_dir / KILLED).read_bytes())
    except FileNotFoundError:
        return []


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _pids(text: bytes) -> list[int]:
    return [int(word) for word in text.split() if word.isdigit()]


def _lock(descriptor: int) -> list[int]:
    """Take the lock, and return the pid of the daemon before, if there was one."""
    for _ in range(5):  # the keeper's check of the lock takes a moment
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return _pids(os.pread(descriptor, 32, 0))
        except BlockingIOError:
            time.sleep(0.1)
    other = next(iter(_pids(os.pread(descriptor, 32, 0))), "?")
    raise EnforcerError(f"another enforcerd is running (pid {other})", hint="systemctl status enforcerd")


@contextlib.contextmanager
def _in_own_thread(descriptor: int) -> Iterator[bool]:
    """Keep a copy of all open files in a thread. Yields False if the kernel gives it none."""
    ready, over, own = threading.Event(), threading.Event(), list[bool]()

    def hold() -> None:
        # Python passes a signal on through a file, which this thread would not have.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        own.append(ctypes.CDLL(None).unshare(_CLONE_FILES) == 0)
        ready.set()
        over.wait()
        if own[0]:
            os.close(descriptor)

    thread = threading.Thread(target=hold, name="lock", daemon=True)
    thread.start()
    try:
        ready.wait()
        yield own[0]
    finally:
        over.set()
        thread.join()
