# SPDX-License-Identifier: GPL-2.0-or-later
"""sanlock's lease on the records, which a host holds for one step."""

from __future__ import annotations

import asyncio
import errno
import random
from collections.abc import Callable
from typing import TypeVar

from enforcer.stores.sanlock.area import LOCK, LOCK_AT
from enforcer.stores.sanlock.client import BUSY, LockSpace, SanlockDaemon, SanlockHold, describe_result
from enforcer.stores.sanlock.disk import LeaseDisk
from enforcer.stores.sanlock.joining import LockSpaceJoiner
from enforcer.util.errors import StoreUnavailable

_T = TypeVar("_T")
FIRST_PAUSE_S, MAX_PAUSE_S = 0.02, 0.16  # between bids for the lease; one step takes about 15 ms
ASK_AGAIN_S = 0.5  # for a lease whose holder may have died
STATUS_HINT = "sanlock client status; systemctl status sanlock"
_HUNG_TIMEOUTS = 4  # sanlock kills the holder 8 after its last renewal, which may be 3 older than a stall


class RecordLock:
    """The lock on the records, which is a lease of sanlock.

    Both methods raise StoreUnavailable.
    """

    def __init__(self, daemon: SanlockDaemon, space: LockSpace, disk: LeaseDisk, joining: LockSpaceJoiner) -> None:
        self._daemon = daemon
        self._space = space
        self._disk = disk
        self._joining = joining

    async def acquire(self, end_s: float) -> SanlockHold:
        """Acquire the lease.

        There is no bid while the disk shows it as held, because each bid slows the others down.
        """
        clock = asyncio.get_running_loop().time
        asked_s, seen, pause_s = 0.0, None, FIRST_PAUSE_S
        while clock() < end_s:
            leader = await self._disk.run(self._disk.area.repaired_leader)
            if clock() >= end_s:
                break
            if not leader.held or (leader == seen and clock() - asked_s > ASK_AGAIN_S):
                if hold := await self._bid(end_s - clock()):
                    return hold
                asked_s = clock()
            elif leader != seen:
                asked_s = clock()
            seen = leader
            await asyncio.sleep(random.uniform(0, pause_s))
            pause_s = min(pause_s * 2, MAX_PAUSE_S)
        raise timeout_error("another node, or one that died this moment, holds sanlock's lease on the records")

    async def run_locked(self, hold: SanlockHold, job: Callable[[], _T]) -> _T:
        """Access the disk under the lease, and release the lease if that hangs.

        sanlock would kill this process for it. A process that waits for a disk cannot end, and then the watchdog resets
        the node. ``area.py`` explains why a write that lands after the lease harms nobody.
        """
        loop = asyncio.get_running_loop()
        timer = loop.call_later(_HUNG_TIMEOUTS * self._space.io_timeout_s, hold.drop)
        try:
            result = await self._disk.run(job)
        finally:
            timer.cancel()
        if loop.time() >= timer.when():
            raise timeout_error(f"{self._space.device} has hung")
        return result

    async def _bid(self, budget_s: float) -> SanlockHold | None:
        with self._disk.timed_access(2):  # it has several requests, and sanlock reports one that times out
            got = await self._daemon.hold(self._space, LOCK, LOCK_AT, budget_s=budget_s)
        if isinstance(got, SanlockHold):
            return got
        if got in BUSY:
            return None
        self._disk.contact.record_failure()
        why = describe_result(got)
        if got == -errno.ENOSPC:
            why = f"this node is not in the lock space ({self._joining.problem or 'sanlock has just dropped it'})"
        raise StoreUnavailable(f"sanlock does not give the lease on the records: {why}", hint=STATUS_HINT)


def timeout_error(reason: str) -> StoreUnavailable:
    return StoreUnavailable(f"the lease store did not answer: {reason}", hint="sanlock client status")
