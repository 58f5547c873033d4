# SPDX-License-Identifier: GPL-2.0-or-later
"""Scan block devices in sysfs, and pass the results to the classifier.

A device is scanned when the kernel reports it, or when somebody wants to use it. Many devices are scanned in a thread.
Scans are numbered, so that a slow one never replaces the result of a later one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.classifier import Classifier
from enforcer.daemon.devices.guard.guarded_swap import GuardedSwap
from enforcer.daemon.devices.known import KnownDevice
from enforcer.kernel.tables import Tables
from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage.dmtable import DmTable
from enforcer.storage.identity.resolve import Generation, Identities
from enforcer.storage.identity.system import SystemDevices

log = logging.getLogger(__name__)
BATCH_SIZE = 20  # devices that a thread scans before they are judged
MAX_TRIES = 3  # scans of a device that changes meanwhile
_MD_MAJOR = 9
Describe = Callable[[Sequence[DevNum]], list[tuple[Generation, Device]]]


class Scanner:
    """Scans the current state of devices. ``system(guarded=...)`` finds the system's own devices."""

    def __init__(
        self,
        catalogue: Catalogue,
        classifier: Classifier,
        tables: Tables,
        identities: Identities,
        system: Callable[..., SystemDevices],
        swap: GuardedSwap,
    ) -> None:
        self._catalogue = catalogue
        self._classifier = classifier
        self._tables = tables
        self._identities = identities
        self._find_system = system
        self._swap = swap
        self._scan_number = 0
        self._renamed = False  # a disk has another name than when it was classified

    @property
    def scan_number(self) -> int:
        """The number of the latest scan that has started."""
        return self._scan_number

    def has_found_since(self, dev: DevNum, scan_number: int) -> bool:
        """Return True if a later scan than this one found the device guarded, and without a problem."""
        known = self._catalogue.known.get(dev)
        if known is None or known.device.problem or not known.guarding.guarded or self._classifier.is_loading(dev):
            return False
        return self._catalogue.last_scan.get(dev, 0) > scan_number

    def refresh_system_devices(self) -> set[DevNum]:
        """Refresh the list of the system's own devices, and return those that changed.

        The caller must scan those. It may wait for an automount, so it must not run on the loop.
        """
        found = self._find_system(guarded=self._swap.was_guarded)
        self._swap.finish_scan(complete=not found.unresolved)
        before, now = dict(self._identities.system), dict(found.reasons)
        if before == now:
            return set()
        for message in found.unresolved:
            log.warning("system devices: %s", message)
        self._identities.system = found.reasons
        return {dev for dev in before.keys() | now.keys() if before.get(dev) != now.get(dev)}

    def initial_scan(self) -> None:
        """Read the system devices and given names, scan every block device, and write the whole table.

        It runs at the daemon's start.
        """
        self.refresh_system_devices()
        self._identities.read_all_names()
        self.scan_all_blocking()

    def read_given_names(self) -> None:
        """Read disks that may have a given name. It takes as long as they do, so it is not for the loop."""
        if self._identities.refresh_names():
            self._renamed = True

    async def apply_names(self) -> None:
        """Rescan everything if a given name has changed."""
        if self._renamed:
            self._renamed = False
            await self.scan_all()

    def scan_all_blocking(self) -> None:
        """Rescan every block device, and write the whole table. It is slow: not for the loop."""
        present = self._identities.devices()
        for dev in present:
            self.classify(dev)
        self._forget_missing(present)

    async def scan_all(self, lun: str | None = None) -> None:
        """Rescan every block device without blocking the loop.

        With ``lun``, scan only the devices on that LUN, and new ones.
        """
        present = await asyncio.to_thread(self._identities.devices)
        self._forget_missing(present)
        if lun is not None:
            on_lun = {device.dev for device in self._catalogue.on_lun(lun)}
            present = tuple(dev for dev in present if dev in on_lun or dev not in self._catalogue.known)
        await self.scan(present)

    async def scan(self, devices: Collection[DevNum]) -> None:
        """Rescan these devices in a thread.

        One that changes meanwhile is left out, because an event reports it.
        """
        wanted = list(devices)
        for begin in range(0, len(wanted), BATCH_SIZE):
            batch = wanted[begin : begin + BATCH_SIZE]
            found = await self._scan_batch(batch, self._identities.resolve_many)
            # The first open of a started array changes its sequence number, and no event reports that
            # (md_check_events in drivers/md/md.c).
            if arrays := [dev for dev in batch if dev not in found and dev.major == _MD_MAJOR]:
                await self._scan_batch(arrays, self._identities.resolve_many)

    async def scan_for_use(self, devices: Sequence[DevNum]) -> tuple[Device, ...]:
        """Return the current state of these devices, for a caller that wants to use them.

        It may wait for a new disk, or for a lock of its driver. A device may be there only once it is opened.
        """
        found = dict[DevNum, Device]()
        for _ in range(MAX_TRIES):
            if left := [dev for dev in devices if dev not in found]:
                found.update(await self._scan_batch(left, self._resolve_all, opened=True))
        await self.scan({dev for device in found.values() for dev in device.below if self._has_stale_luns(dev, device)})
        return tuple(
            found.get(dev) or Device(dev, str(dev), (), (), problem=f"{dev} kept changing during the scan")
            for dev in devices
        )

    def _has_stale_luns(self, dev: DevNum, above: Device) -> bool:
        """True if a device is known under other LUNs than one above it has now.

        A rescan renames without an event.
        """
        known = self._catalogue.known.get(dev)
        found = known.scanned if known is not None else None
        luns = {r.lun for r in above.resources}
        return found is not None and bool(luns) and not luns.issuperset(r.lun for r in found.resources)

    async def _scan_batch(
        self, devices: Sequence[DevNum], describe: Describe, *, opened: bool = False
    ) -> dict[DevNum, Device]:
        """Scan and classify these devices.

        Those that changed meanwhile are left out, because their numbers may stand for other devices now.
        """
        withheld = self._classifier.withheld
        for dev in withheld.keys() & devices:
            if not any(loading() for loading in withheld[dev]):
                del withheld[dev]
                self.expect_table(self._catalogue.known[dev].device)
                self._invalidate_scans(dev)
        self._scan_number += 1
        scan_number, generation = self._scan_number, self._identities.generation
        scanned = await asyncio.to_thread(describe, devices)
        found = dict[DevNum, Device]()
        for before, device in scanned:
            dev = device.dev
            if generation(dev) != before or (before is None and not opened):
                continue
            if before is None and dev in self._classifier.gone:
                # It was deleted. To classify it would bring it back for good, because no further event reports that.
                known = self._catalogue.known.get(dev)
                found[dev] = replace(known.device, problem=device.problem) if known else device
            elif scan_number > self._catalogue.last_scan.get(dev, 0):
                self._catalogue.last_scan[dev] = scan_number
                found[dev] = self.classify(dev, device).device
            elif dev in self._catalogue.known and not self._classifier.is_loading(dev):
                found[dev] = self._catalogue.known[dev].device  # from a scan that began later and was faster
        return found

    def _forget_missing(self, present: Collection[DevNum]) -> None:
        """Forget the devices that have gone.

        ``present`` lists those of a moment ago; more may have come since.
        """
        for dev in (self._catalogue.known.keys() | self._tables.devices()) - set(present):
            if dev.major and self._identities.generation(dev) is None:  # the others are entries of outdated btrfs
                self._classifier.forget(dev)

    def resolve(self, dev: DevNum) -> Device:
        """Return the current state of a device.

        It may wait for a new disk or for a lock of its driver, so it must not run on the loop.
        """
        device = self._identities.resolve(dev)
        if not device.problem or not device.unidentified:
            return device
        self.read_given_names()  # a caller that comes just after its disk is not refused for that
        return self._identities.resolve(dev)

    def _resolve_all(self, devices: Sequence[DevNum]) -> list[tuple[Generation, Device]]:
        """Resolve several devices, as :meth:`resolve` does for one."""
        scanned = self._identities.resolve_many(devices)
        if not any(device.problem and device.unidentified for _, device in scanned):
            return scanned
        self.read_given_names()
        return self._identities.resolve_many(devices)

    def classify(self, dev: DevNum, resolved: Device | None = None) -> KnownDevice:
        """Resolve one device now and write its entry. What cannot be resolved is guarded, never free."""
        return self._classifier.classify(dev, resolved or self._identities.resolve(dev))

    def map_of(self, table: DmTable) -> Device | None:
        """Return the map that a table is for, or None if it does not exist yet. Not for the loop."""
        dev = table.dev or self._identities.dm_device(name=table.name, uuid=table.uuid)
        if dev is None:
            return None
        known = self._catalogue.known.get(dev)
        if known is not None:
            return known.device
        return self._identities.resolve(dev) if self._identities.generation(dev) is not None else None

    def expect_table(self, device: Device | None) -> None:
        """Delete the entry of an unguarded map that is about to get a new table.

        Its old state says nothing about the new one.
        """
        known = self._catalogue.known.get(device.dev) if device is not None else None
        if known is not None and not known.guarding.guarded and not known.device.system:
            self._invalidate_scans(known.device.dev)
            self._classifier.start_loading(known.device.dev)

    def withhold(self, dev: DevNum, loading: Callable[[], bool]) -> None:
        """Give a known device no unguarded entry until a scan that starts when ``loading()`` is false."""
        self._classifier.withheld.setdefault(dev, []).append(loading)
        self._classifier.reclassify_one(dev)

    def _invalidate_scans(self, dev: DevNum) -> None:
        """Invalidate the running scans of a device, which may see its previous table."""
        self._scan_number += 1
        self._catalogue.last_scan[dev] = self._scan_number
