# SPDX-License-Identifier: GPL-2.0-or-later
"""Block devices that come, change and go while the daemon runs, as the kernel tells of them.

A rescan of a large SAN tells of thousands at once, so they are looked at in a thread. Until then the guard takes a new
device for a guarded one. What has gone is forgotten at once.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from itertools import islice

from enforcer.daemon.checks.partitions import PartitionTables
from enforcer.daemon.devices.devices import Devices
from enforcer.model.disks.resource import DevNum
from enforcer.storage.uevents import UeventSocket

log = logging.getLogger(__name__)
_FIRST_PAUSE_S = 1.0  # after a failure, which costs a look at every device
_LONGEST_PAUSE_S = 8.0
TOGETHER = 50  # devices that are looked at before it is heard again what has gone


class Hotplug:
    """Listens on the running loop, until :meth:`close`."""

    def __init__(
        self,
        devices: Devices,
        partitions: PartitionTables,
        changed: Callable[[], None],
        *,
        looked_at: Callable[[Iterable[DevNum]], None],
        uevents: UeventSocket | None = None,
    ) -> None:
        """``changed`` is called when devices come or change, ``looked_at`` after the look at them. Raises OSError."""
        self._devices, self._partitions, self._changed = devices, partitions, changed
        self._due: dict[DevNum, bool] = {}  # devices to be looked at -> whether the kernel has just read their table
        self._heard_at: dict[DevNum, int] = {}  # by new map, the latest look that had begun at its last event
        self._everything = False
        self.looked_at = looked_at
        self._work = asyncio.Event()
        self._uevents = uevents or UeventSocket()
        devices.new_maps.released = self._work.set
        asyncio.get_running_loop().add_reader(self._uevents.fileno(), self._hear)

    def close(self) -> None:
        """Hear no more."""
        asyncio.get_running_loop().remove_reader(self._uevents.fileno())
        self._uevents.close()

    def look_soon(self, dev: DevNum, *, added: bool = False) -> None:
        """A device has come (``added``) or changed."""
        self._due[dev] = added or self._due.get(dev, False)
        if dev in self._devices.new_maps:
            self._heard_at[dev] = self._devices.scanner.looks
        else:
            self._heard_at.pop(dev, None)
            self._work.set()

    async def run(self) -> None:
        """For ever: look at what has come or changed."""
        pause_s = _FIRST_PAUSE_S
        while True:
            await self._work.wait()
            self._work.clear()
            try:
                await self._look()
                pause_s = _FIRST_PAUSE_S
            except Exception:
                log.exception("cannot scan new devices; rescanning all")
                self._everything = True
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
                self._work.set()

    async def _look(self) -> None:
        if self._everything:
            self._everything = False
            self._due.clear()
            await self._devices.scanner.look_again()
            self.looked_at(self._devices.known)
        while due := list(islice((dev for dev in self._due if dev not in self._devices.new_maps), TOGETHER)):
            some = {dev: self._due.pop(dev) for dev in due}
            await self._devices.scanner.look_at([dev for dev in some if self._needs_look(dev)])
            self.looked_at(some)
            for dev in (dev for dev, added in some.items() if added):
                known = self._devices.known.get(dev)  # of a new disk, or to make this part
                for each in (dev, *(known.device.below[:1] if known is not None else ())):
                    self._partitions.forget(each)

    def _needs_look(self, dev: DevNum) -> bool:
        """False for a new map that a use has looked at since its last event."""
        heard_at = self._heard_at.pop(dev, None)
        return heard_at is None or not self._devices.scanner.has_found_since(dev, heard_at)

    def _hear(self) -> None:
        """Read the uevents at once, also in a burst: the next map gets the number of one that has just gone."""
        try:
            events = self._uevents.drain()
        except OSError as error:
            log.error("uevents: %s", error)
            return
        self._changed()
        if self._uevents.take_rescan():  # some were lost
            self._everything = True
            self._work.set()
        for event in events:
            if event.dev is None:
                continue
            if event.action == "remove":
                self._due.pop(event.dev, None)
                self._heard_at.pop(event.dev, None)
                self._partitions.forget(event.dev)
                self._devices.classifier.forget(event.dev)
            elif event.media_or_table_changed:
                self.look_soon(event.dev, added=event.action == "add")
