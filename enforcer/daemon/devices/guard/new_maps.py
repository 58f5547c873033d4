# SPDX-License-Identifier: GPL-2.0-or-later
"""Defer the scan of new maps while the command that creates them is running.

LVM activates hundreds of volumes, one after the other. A scan of each would hold up the next. Until the scan, the guard
knows nothing of a map, so each use of it asks the daemon, which scans it then.

At a boot, the first uses follow at once. Their scans make the deferred ones needless, so these wait for the uses too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from enforcer.linux.processes import process
from enforcer.model.disks.resource import DevNum

EVERY_S = 0.25
QUIET_ROUNDS = 4  # a command that lives on has finished if it makes no map for so long
_USE_ROUNDS = 2  # the other maps wait so long for the next first use


class NewMaps:
    """The maps whose scan is deferred.

    It belongs to one event loop. ``on_ready`` is called when some of the maps may be scanned.
    """

    def __init__(self) -> None:
        self.on_ready: Callable[[], None] = lambda: None
        self._creators: dict[DevNum, int] = {}
        self._quiet_rounds: dict[int, int] = {}  # by process, the rounds since its last map
        self._unused: set[DevNum] = set()
        self._rounds_left: dict[int, int] = {}  # by process, after the first use of one of its maps

    def __contains__(self, dev: object) -> bool:
        return dev in self._creators

    def add(self, dev: DevNum, pid: int) -> None:
        """Defer the scan of a map that this process is about to create."""
        if pid not in self._quiet_rounds:
            asyncio.get_running_loop().call_later(EVERY_S, self._watch, pid)
        self._creators[dev], self._quiet_rounds[pid] = pid, 0
        self._unused.add(dev)

    def record_use(self, dev: DevNum) -> None:
        """Let the other maps of its command wait a little longer. Each map counts once, so the wait has an end."""
        if dev in self._creators and dev in self._unused:
            self._unused.remove(dev)
            self._rounds_left[self._creators[dev]] = _USE_ROUNDS

    def discard(self, dev: DevNum) -> None:
        """Stop deferring the scan, because the number gets another table."""
        if self._creators.pop(dev, None) is not None:
            self.on_ready()

    def _watch(self, pid: int) -> None:
        self._quiet_rounds[pid] += 1
        if left := self._rounds_left.pop(pid, 0):
            self._rounds_left[pid] = left - 1
        if left or (self._quiet_rounds[pid] <= QUIET_ROUNDS and _is_running(pid)):
            asyncio.get_running_loop().call_later(EVERY_S, self._watch, pid)
            return
        del self._quiet_rounds[pid]
        self._creators = {dev: creator for dev, creator in self._creators.items() if creator != pid}
        self._unused.intersection_update(self._creators)
        self.on_ready()


def _is_running(pid: int) -> bool:
    try:
        return process.stat(pid).state not in ("Z", "X")
    except (OSError, ValueError):
        return False
