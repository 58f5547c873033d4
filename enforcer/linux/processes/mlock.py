# SPDX-License-Identifier: GPL-2.0-or-later
"""Lock a process in memory (mlockall(2)), so that it can act while disks hang."""

from __future__ import annotations

import ctypes
import logging
import os
import resource
from pathlib import Path

_MCL_CURRENT, _MCL_FUTURE, _MCL_ONFAULT = 1, 2, 4
_MADV_NOHUGEPAGE = 15
_M_ARENA_MAX = -8
STACK_BYTES = 256 << 10  # of a thread; glibc's 8 MiB would be locked, and so taken, whole


def lock_memory(log: logging.Logger, *, as_used: bool = False) -> None:
    """Lock all current and future pages. Log a warning if that fails.

    ``as_used``: lock the code whole, and any other page from its first use on. A thread then costs only as much stack
    as it has needed, so a process with many threads can leave them their usual stack size.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    if not _can_lock_unlimited(libc):
        log.warning("cannot lock memory: that needs CAP_IPC_LOCK, or LimitMEMLOCK=infinity")
        return
    if as_used:
        _avoid_huge_pages(libc)
    if hasattr(libc, "malloc_trim"):  # only glibc has it
        libc.mallopt(_M_ARENA_MAX, 1)  # later threads share the heaps: what one frees in its own would stay locked
        libc.malloc_trim(0)  # what the start has freed could not be released later
    if libc.mlockall(_MCL_CURRENT | _MCL_FUTURE | (_MCL_ONFAULT if as_used else 0)):
        log.warning("cannot lock memory: %s", os.strerror(ctypes.get_errno()))
    elif as_used:
        for start, end in _code_ranges():
            libc.mlock(ctypes.c_void_p(start), ctypes.c_size_t(end - start))  # if it fails, the first use locks it


def _can_lock_unlimited(libc: ctypes.CDLL) -> bool:
    """Return True if any amount of memory may be locked.

    Under a limit, a locked process would fail to allocate once it grows.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    if hard == resource.RLIM_INFINITY:
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (hard, hard))
        return True
    # With a limit of 0, only the capability lets the call pass (can_do_mlock in mm/mlock.c). /proc/self/status would
    # also show one that counts only in a user namespace.
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (0, hard))
    try:
        return not libc.mlock(None, ctypes.c_size_t(0))
    finally:
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (soft, hard))


def _avoid_huge_pages(libc: ctypes.CDLL) -> None:
    """Keep khugepaged from filling the holes in the heaps, which would then be locked too: 2 MiB for one used page.

    PR_SET_THP_DISABLE would do that for later mappings as well, but each program that this one starts inherits it.
    """
    for row in _mappings():
        if row[5:] in ([], [b"[heap]"]):
            start, end = _range(row)
            libc.madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), _MADV_NOHUGEPAGE)


def _mappings() -> list[list[bytes]]:
    return [line.split(maxsplit=5) for line in Path("/proc/self/maps").read_bytes().splitlines()]


def _range(row: list[bytes]) -> tuple[int, int]:
    start, end = row[0].split(b"-")
    return int(start, 16), int(end, 16)


def _code_ranges() -> list[tuple[int, int]]:
    """List the addresses of the program and its libraries, with their constants (proc_pid_maps(5))."""
    rows = _mappings()
    programs = {row[5] for row in rows if b"x" in row[1] and row[4] != b"0"}
    return [_range(row) for row in rows if row[-1] in programs and row[1].startswith(b"r")]
