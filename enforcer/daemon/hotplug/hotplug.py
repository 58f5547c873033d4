# SPDX-License-Identifier: GPL-2.0-or-later
"""Follow the kernel's uevents for block devices that appear, change or disappear.

A rescan of a large SAN reports thousands at once, so they are scanned in a thread. Until then the guard treats a new
device as guarded. A removed device is forgotten at once.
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
_FIRST_PAUSE_S = 1.0  # after a failure, which costs a scan of every device
_MAX_PAUSE_S = 8.0
BATCH_SIZE = 50  # devices that are scanned before removals are handled again


class Hotplug:
    """Listens for uevents on the running loop, until :meth:`close`."""

    def __init__(
        self,
        devices: Devices,
        partitions: PartitionTables,
        changed: Callable[[], None],
        *,
        on_scanned: Callable[[Iterable[DevNum]], None],
        uevents: UeventSocket | None = None,
    ) -> None:
        """Start listening. Raises OSError.

        ``changed`` is called when devices appear or change, and ``on_scanned`` after they were scanned.
        """
        self._devices, self._partitions, self._changed = devices, partitions, changed
        self._due: dict[DevNum, bool] = {}  # devices to be scanned -> whether the kernel has just read their table
        self._scan_at_event: dict[DevNum, int] = {}  # by new map, the latest scan that had begun at its last event
        self._needs_full_rescan = False
        self.on_scanned = on_scanned
        self._work = asyncio.Event()
        self._uevents = uevents or UeventSocket()
        devices.new_maps.on_ready = self._work.set
        asyncio.get_running_loop().add_reader(self._uevents.fileno(), self._on_uevents)

    def close(self) -> None:
        """Stop listening."""
        asyncio.get_running_loop().remove_reader(self._uevents.fileno())
        self._uevents.close()

    def schedule_scan(self, dev: DevNum, *, added: bool = False) -> None:
        """Queue a scan of a device that has appeared (``added``) or changed."""
        self._due[dev] = added or self._due.get(dev, False)
        if dev in self._devices.new_maps:
            self._scan_at_event[dev] = self._devices.scanner.scan_number
        else:
            self._scan_at_event.pop(dev, None)
            self._work.set()

    async def run(self) -> None:
        """Scan the queued devices, in an endless loop."""
        pause_s = _FIRST_PAUSE_S
        while True:
            await self._work.wait()
            self._work.clear()
            try:
                await self._scan()
                pause_s = _FIRST_PAUSE_S
            except Exception:
                log.exception("cannot scan new devices; rescanning all")
                self._needs_full_rescan = True
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, _MAX_PAUSE_S)
                self._work.set()

    async def _scan(self) -> None:
        if self._needs_full_rescan:
            self._needs_full_rescan = False
            self._due.clear()
            await self._devices.scanner.scan_all()
            self.on_scanned(self._devices.known)
        while due := list(islice((dev for dev in self._due if dev not in self._devices.new_maps), BATCH_SIZE)):
            batch = {dev: self._due.pop(dev) for dev in due}
            await self._devices.scanner.scan([dev for dev in batch if self._needs_scan(dev)])
            self.on_scanned(batch)
            for dev in (dev for dev, added in batch.items() if added):
                known = self._devices.known.get(dev)  # of a new disk, or to make this part
                for each in (dev, *(known.device.below[:1] if known is not None else ())):
                    self._partitions.forget(each)

    def _needs_scan(self, dev: DevNum) -> bool:
        """Return False for a new map that a use has scanned since its last event."""
        scan_at_event = self._scan_at_event.pop(dev, None)
        return scan_at_event is None or not self._devices.scanner.has_found_since(dev, scan_at_event)

    def _on_uevents(self) -> None:
        """Read the uevents at once, also in a burst: the next map gets the number of one that has just gone."""
        try:
            events = self._uevents.drain()
        except OSError as error:
            log.error("uevents: %s", error)
            return
        self._changed()
        if self._uevents.take_rescan():  # some were lost
            self._needs_full_rescan = True
            self._work.set()
        for event in events:
            if event.dev is None:
                continue
            if event.action == "remove":
                self._due.pop(event.dev, None)
                self._scan_at_event.pop(event.dev, None)
                self._partitions.forget(event.dev)
                self._devices.classifier.forget(event.dev)
            elif event.media_or_table_changed:
                self.schedule_scan(event.dev, added=event.action == "add")
