# SPDX-License-Identifier: GPL-2.0-or-later
"""New maps that are not looked at while the command that makes them is at work.

LVM activates hundreds of volumes, one after the other. A look at each would hold up the next. Until the look, the
guard knows nothing of a map, so whoever wants to use it is asked about, and the daemon looks then.

At a boot, the first uses follow at once. Their looks make the others needless, so these wait for the uses too.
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
    """Belongs to one event loop. ``released`` is called when some of the maps may be looked at."""

    def __init__(self) -> None:
        self.released: Callable[[], None] = lambda: None
        self._makers: dict[DevNum, int] = {}
        self._quiet: dict[int, int] = {}  # by process, the rounds since its last map
        self._unused: set[DevNum] = set()
        self._rounds_left: dict[int, int] = {}  # by process, after the first use of one of its maps

    def __contains__(self, dev: object) -> bool:
        return dev in self._makers

    def add(self, dev: DevNum, pid: int) -> None:
        """Put off the look at a map that this process is about to make."""
        if pid not in self._quiet:
            asyncio.get_running_loop().call_later(EVERY_S, self._watch, pid)
        self._makers[dev], self._quiet[pid] = pid, 0
        self._unused.add(dev)

    def note_use(self, dev: DevNum) -> None:
        """Let the other maps of its command wait a little longer. Each map counts once, so the wait has an end."""
        if dev in self._makers and dev in self._unused:
            self._unused.remove(dev)
            self._rounds_left[self._makers[dev]] = _USE_ROUNDS

    def discard(self, dev: DevNum) -> None:
        """Put off the look no longer: the number gets another table."""
        if self._makers.pop(dev, None) is not None:
            self.released()

    def _watch(self, pid: int) -> None:
        self._quiet[pid] += 1
        if left := self._rounds_left.pop(pid, 0):
            self._rounds_left[pid] = left - 1
        if left or (self._quiet[pid] <= QUIET_ROUNDS and _runs(pid)):
            asyncio.get_running_loop().call_later(EVERY_S, self._watch, pid)
            return
        del self._quiet[pid]
        self._makers = {dev: maker for dev, maker in self._makers.items() if maker != pid}
        self._unused.intersection_update(self._makers)
        self.released()


def _runs(pid: int) -> bool:
    try:
        return process.stat(pid).state not in ("Z", "X")
    except (OSError, ValueError):
        return False
