# SPDX-License-Identifier: GPL-2.0-or-later
"""The threads in which the daemon waits for disks and files. Some of them may never come back.

A thread that waits in the kernel for a dead disk or a dead server cannot be ended. Python would wait for it at the end
of the process, and the next daemon would wait for that. So nobody waits for it here, nor does ``daemon/main.py`` in the
end.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar

_T = TypeVar("_T")
MAX_WORKERS = 1 << 16  # one is made only if none is idle, and ``DiskAccess`` limits how many wait for one disk
SHUTDOWN_WAIT_S = 2.0  # for what is only slow, such as a file that is being written


class WorkerPool(ThreadPoolExecutor):
    """Thread pool that grows as needed, so that hanging threads keep no other work waiting."""

    def __init__(self) -> None:
        super().__init__(MAX_WORKERS, thread_name_prefix="work")
        self._unfinished: set[Future[Any]] = set()

    def submit(self, fn: Callable[..., _T], /, *args: Any, **kwargs: Any) -> Future[_T]:
        """Begin work, and remember it until it ends."""
        work = super().submit(fn, *args, **kwargs)
        self._unfinished.add(work)
        work.add_done_callback(self._unfinished.discard)
        return work

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more work, and wait a limited time for the running work."""
        super().shutdown(wait=False, cancel_futures=cancel_futures)
        if wait:
            futures.wait(self._unfinished.copy(), SHUTDOWN_WAIT_S)
