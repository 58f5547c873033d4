# SPDX-License-Identifier: GPL-2.0-or-later
"""The store's accesses to its disk, and what they show of the other hosts.

A stall that delays this host may have kept the others from renewing too. So after any slow or failed access, they get
the whole time of a standstill again. Single requests are timed, as sanlock does: else a disk that is merely slow would
put off every takeover.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import TypeVar

from enforcer.stores.contact import ContactTracker
from enforcer.stores.sanlock.area import AreaImage, RecordArea
from enforcer.stores.sanlock.client import LockSpace
from enforcer.stores.sanlock.standstill import STILL_TIMEOUTS, StandstillDetector
from enforcer.util.clock import boot_ns
from enforcer.util.errors import StoreUnavailable

_T = TypeVar("_T")
_LATE_TIMEOUTS = 3  # two between renewals, and one for a try that has timed out


class LeaseDisk:
    """The disk of the leases, with one access at a time in a thread that may hang."""

    def __init__(self, space: LockSpace) -> None:
        self._steady_after_s = STILL_TIMEOUTS * space.io_timeout_s
        self._renews_since_s = -math.inf
        self.contact = ContactTracker(self._steady_after_s)
        self.area = RecordArea(space.device, space.name, self.timed_access)
        self._slow_ns = space.io_timeout_s * 1_000_000_000
        self._standstill = StandstillDetector(space.host_id, space.io_timeout_s)
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="lease-disk")

    @property
    def has_steady_contact(self) -> bool:
        return self.contact.is_steady and time.monotonic() >= self._renews_since_s + self._steady_after_s

    def note_renewals(self, io_timeout_s: int, renewals: list[tuple[int, float]]) -> None:
        """Record a late renewal of this host.

        A host that only reads has no other sign that writes have stalled.
        """
        for (before_s, _), (then_s, write_s) in pairwise([*renewals, (int(time.monotonic()), 0.0)]):
            if then_s - before_s > _LATE_TIMEOUTS * io_timeout_s or write_s > io_timeout_s:
                self._renews_since_s = then_s + write_s + 1  # sanlock rounds its times down

    def close(self) -> None:
        self._thread.shutdown(wait=False)

    async def run(self, job: Callable[[], _T]) -> _T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, job)

    def read(self) -> tuple[AreaImage, frozenset[int]]:
        """Read the area, and return it with the hosts that have stopped renewing.

        Only a job of :meth:`run` calls it.
        """
        began_ns = boot_ns()
        image = self.area.read()
        self.contact.record_read(age_ns=boot_ns() - began_ns)
        return image, self._standstill.record_read(image.deltas, began_ns, boot_ns())

    def read_if_quiet(self) -> tuple[AreaImage, frozenset[int]] | None:
        """Read without the lease. None if a host may have written meanwhile, which can look like damage too."""
        before = self.area.leader()
        try:
            found = self.read()  # also under a held lease: its holder may be dead, and the watch must go on
        except StoreUnavailable:
            if not before.held and self.area.leader() == before:
                raise
            return None
        return found if not before.held and self.area.leader() == before else None

    @contextlib.contextmanager
    def timed_access(self, timeouts: int = 1) -> Iterator[None]:
        """Count an access as a stall if it fails, or takes more than so many io_timeouts."""
        began_ns = boot_ns()
        try:
            yield
        except OSError:
            self.contact.record_failure()
            raise
        finally:
            if boot_ns() - began_ns > timeouts * self._slow_ns:
                self.contact.record_failure()
