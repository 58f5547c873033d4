# SPDX-License-Identifier: GPL-2.0-or-later
"""Follows an unguarded map from the permit for a new table until that table is live, or gone.

The kernel's own opens cannot ask, so the map and all that stands on it keep their entries in the guard's table. They
lose them only for a table that leads to a guarded disk, and only while its caller loads it. From then on sysfs shows
the disks of both tables, so a scan is accurate.

No event reports a load that fails, or a table that is cleared. So device-mapper is polled while a table waits.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.known import widened
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.storage import dmtable, sysfs
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.identity import stack
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_FIRST_PAUSE_S = 0.02
_MAX_PAUSE_S = 0.5


@dataclass(frozen=True, slots=True)
class TableReload:
    """A new table for a map that already has one."""

    dev: DevNum
    live_hash: int | None  # the hash of the table that it has, if that could be read
    below: tuple[Device, ...] | None = None  # the devices that the new one names, if all were found


@dataclass(slots=True)
class _Watch:
    live_hash: int | None
    devices: set[DevNum] = field(default_factory=set)  # the map and those above it, unless guarded before
    loaders: list[Callable[[], bool]] = field(default_factory=list)


class TableReloads:
    """Watches table loads of unguarded maps.

    It belongs to one event loop. Its work ends when :meth:`run` is cancelled.
    """

    def __init__(self, devices: Devices, disks: DiskAccess) -> None:
        self._devices = devices
        self._disks = disks
        self._watches: dict[DevNum, _Watch] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def describe_reload(self, mapped: Device | None) -> TableReload | None:
        """Describe a map before its load is judged; None if that concerns no unguarded device. Nothing changes."""
        if mapped is None or not (mapped.dev in self._watches or self._unguarded(mapped.dev)):
            return None
        return TableReload(mapped.dev, await asyncio.to_thread(self._live_hash, mapped.dev))

    def start(self, reload: TableReload, loading: Callable[[], bool]) -> None:
        """Start watching a reload, before the kernel gets the table.

        ``loading()`` is true as long as the caller may load it.
        """
        watch = self._watch(reload.dev, reload.live_hash)
        watch.loaders.append(loading)
        unguarded = set(self._unguarded(reload.dev))
        if watch.devices <= unguarded - self._devices.classifier.withheld.keys():
            watch.live_hash = reload.live_hash  # a harmless table may have gone live since the watch began
        watch.devices |= unguarded
        for dev in watch.devices & self._devices.known.keys():
            if reload.below is None or not self._stays_unguarded(self._devices.known[dev].device, reload.below):
                self._devices.scanner.withhold(dev, loading)
        self._devices.classifier.reclassify_one(reload.dev)

    async def run(self) -> None:
        """Take up the tables that were loaded before this daemon, and wait for its end."""
        known = self._devices.known
        free = {dev for dev in known if not known[dev].guarding.guarded}
        maps = (each.device for each in known.values() if each.guarding.guarded and each.device.name.startswith("dm-"))
        try:
            for dev in [device.dev for device in maps if not free.isdisjoint(device.below)]:
                live_hash = await asyncio.to_thread(self._live_hash, dev)
                if await asyncio.to_thread(self._has_two_tables, dev):
                    self._watch(dev, live_hash).devices.update(self._stack(dev))
            await asyncio.Event().wait()
        finally:
            for task in self._tasks:
                task.cancel()

    def _stack(self, dev: DevNum) -> list[DevNum]:
        return [dev, *(device.dev for device in self._devices.catalogue.above(dev))]

    def _unguarded(self, dev: DevNum) -> list[DevNum]:
        stacked = filter(None, map(self._devices.known.get, self._stack(dev)))
        return [known.device.dev for known in stacked if not known.guarding.guarded and not known.device.system]

    def _stays_unguarded(self, device: Device, below: Sequence[Device]) -> bool:
        """Return True if a device needs no lease when it comes to lie on these too."""
        reached = {whole for resource in device.resources for whole in resource.with_ancestors()}
        new = [each for each in below if not reached.issuperset(each.resources) or each.problem]
        if any((known := self._devices.known.get(each.dev)) is None or known.guarding.guarded for each in new):
            return False
        expected = widened(device, below)
        # A rule may name only the volume or partition that the device will be on the new disk.
        parts = {resource.path[-1:] for resource in device.resources}
        new_resources = {
            ResourceId(r.lun, r.path + part) for each in new for r in each.resources for part in {(), *parts}
        }
        return self._devices.classifier.stays_unguarded(replace(expected, resources=tuple(sorted(new_resources))))

    def _watch(self, dev: DevNum, live_hash: int | None) -> _Watch:
        if dev not in self._watches:
            self._watches[dev] = _Watch(live_hash)
            self._devices.table.reloading.add(dev)
            task = asyncio.create_task(self._follow(dev, self._watches[dev]))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return self._watches[dev]

    async def _follow(self, dev: DevNum, watch: _Watch) -> None:
        pause_s = _FIRST_PAUSE_S
        while self._watches.get(dev) is watch:
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _MAX_PAUSE_S)
            try:
                await self._poll(dev, watch)
            except (OSError, EnforcerError) as error:
                log.warning("the map %s could not be inspected after a table load: %s", dev, error)

    async def _poll(self, dev: DevNum, watch: _Watch) -> None:
        """Scan the map when a load has ended, and for the last time when it has only one table."""
        ended = [loading for loading in watch.loaders if not loading()]
        waits = len(ended) < len(watch.loaders) or await asyncio.to_thread(self._has_two_tables, dev)
        if waits and not ended:
            return
        await self._devices.scanner.scan(watch.devices.union(self._stack(dev)))
        live_hash = await asyncio.to_thread(self._live_hash, dev)
        watch.loaders = [loading for loading in watch.loaders if loading not in ended]
        if waits or watch.loaders:
            return
        del self._watches[dev]
        self._devices.table.reloading.discard(dev)
        self._devices.classifier.reclassify_one(dev)
        if live_hash is not None and live_hash == watch.live_hash:
            for each in watch.devices:
                self._devices.classifier.forget_former_disks(each)

    def _live_hash(self, dev: DevNum) -> int | None:
        """Hash the live table. The table itself may hold a key."""
        try:
            return hash(dmtable.targets_of(self._disks, dev))
        except OSError:
            return None

    def _has_two_tables(self, dev: DevNum) -> bool:
        """Return True if a map has an inactive table, or still holds the disks of one.

        A table that is cleared or replaced keeps its disks a moment longer (table_clear, drivers/md/dm-ioctl.c).
        """
        try:
            if dmtable.targets_of(self._disks, dev, loaded=True):
                return True
            named = re.findall(rb"\d+:\d+", b" ".join(each.params for each in dmtable.targets_of(self._disks, dev)))
            held = stack.slaves(self._disks.root / f"sys/dev/block/{dev}").values()
        except (OSError, sysfs.Unreadable):
            return False  # the map has gone
        return any(lower is not None and str(lower).encode() not in named for lower in held)
