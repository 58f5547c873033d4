# SPDX-License-Identifier: GPL-2.0-or-later
"""Wait for devices to get a path.

One thread checks all of them, and pauses in between, however many they are.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterable

from enforcer.model.disks.resource import DevNum
from enforcer.storage import paths
from enforcer.storage.disk_access import DiskAccess

log = logging.getLogger(__name__)
PAUSE_S = 0.25  # at least, between two rounds
RECENT_S = 15.0  # after an older check, the path may long be back
PAUSE_FACTOR = 9  # times the CPU time of a round


class PathWatch:
    """Polls devices that have no path. It belongs to one event loop, and is idle while nobody waits."""

    def __init__(self, disks: DiskAccess) -> None:
        self._disks = disks
        self._waiting: dict[asyncio.Event, DevNum] = {}
        self._rounds: asyncio.Task[None] | None = None
        self._queued_s: dict[DevNum, float] = {}  # the time of the last check, if it found no path

    def is_queueing(self, dev: DevNum) -> bool:
        """Return True if I/O to the device would wait for a path now. Not for the loop."""
        dead = paths.find_no_path(self._disks, dev)
        if dead is None or not dead.queues:
            self._queued_s.pop(dev, None)
            return False
        self._queued_s[dev] = time.monotonic()
        return True

    def had_no_path(self, dev: DevNum) -> bool:
        """Return True if the last check is recent and found no path."""
        return time.monotonic() - self._queued_s.get(dev, -RECENT_S) < RECENT_S

    async def wait(self, dev: DevNum, within_s: float) -> bool:
        """Wait until the device may have a path. False if the time is over before."""
        back = asyncio.Event()
        self._waiting[back] = dev
        if self._rounds is None or self._rounds.done():
            self._rounds = asyncio.create_task(self._watch())
        try:
            async with asyncio.timeout(within_s):
                return await back.wait()
        except TimeoutError:
            return False
        finally:
            del self._waiting[back]

    async def _watch(self) -> None:
        await asyncio.sleep(PAUSE_S)
        while waiting := dict(self._waiting):
            free, took_s = set(waiting.values()), 0.0
            try:
                free, took_s = await asyncio.to_thread(self._check_all, free)
            except Exception:
                log.exception("cannot scan for paths; each request scans for its own")
            for back, dev in waiting.items():
                if dev in free:
                    back.set()
            await asyncio.sleep(max(PAUSE_S, PAUSE_FACTOR * took_s))

    def _check_all(self, devices: Iterable[DevNum]) -> tuple[set[DevNum], float]:
        began_s = time.thread_time()
        return {dev for dev in devices if not self.is_queueing(dev)}, time.thread_time() - began_s
