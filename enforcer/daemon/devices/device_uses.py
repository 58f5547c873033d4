# SPDX-License-Identifier: GPL-2.0-or-later
"""The uses of devices, especially those from before enforcement, which the kernel does not count."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.older_uses import OlderUse, OlderUses, OlderUseState
from enforcer.kernel.tables import EmptyValue, Tables
from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.lvm.commands import is_command
from enforcer.storage.usage.scan import Usage
from enforcer.util.clock import boot_ns


def _bypasses_cache(used: Usage) -> bool:
    """Return True if only swap or stacked drivers such as md use a device.

    They send their writes straight to it.
    """
    return bool(used.holders or used.swap) and not (used.writers or used.export)


def _use_fields(use: OlderUse | None) -> tuple[str, bool, bool]:
    """Return ``in_use``, ``used_by_mount`` and ``used_read_only`` of a device with this use."""
    mount = use is not None and bool(use.usage.mounted_at)
    return (use.description, mount, mount and use.usage.read_only) if use else ("", False, False)


class DeviceUses:
    """Tracks which devices are in use."""

    def __init__(self, catalogue: Catalogue, tables: Tables, identities: Identities) -> None:
        self._catalogue = catalogue
        self._tables = tables
        self._identities = identities
        self.first_scan_pending = False  # the first scan of all processes has not ended
        self.older = OlderUses(catalogue.known, catalogue.above)
        self.older.listeners.append(self._mark_unwritten)

    def record_use(self, dev: DevNum, used: Usage) -> None:
        """Record an uncounted use, or its end if ``used`` is empty. The caller reclassifies the device."""
        if description := used.describe():
            self.older.record_seen(dev, OlderUse(description, used, lasting=True), boot_ns())
        else:
            self.older.record_ended(dev)

    def _mark_unwritten(self, dev: DevNum) -> None:
        """Mark a device with an older use as possibly having dirty pages.

        The kernel will not see what the close of an older use leaves in the cache.
        """
        use = self.older.use(dev)
        if use is not None and not (use.usage.mounted_at or _bypasses_cache(use.usage)):
            self._tables.unwritten.put(dev.to_kernel(), EmptyValue())

    def recorded_use(self, dev: DevNum) -> str:
        """Return the description of the use recorded for a device, or ""."""
        return _use_fields(self.older.use(dev))[0]

    def is_only_mount(self, dev: DevNum) -> bool:
        """Return True if the recorded use is a mount and nothing else."""
        use = self.older.use(dev)
        return use is not None and bool(use.usage.mounted_at) and not (use.usage.writers or use.usage.export)

    def with_recorded_use(self, device: Device) -> Device:
        """Return the device with the use that was recorded for it, if there is one."""
        description, mount, read_only = _use_fields(self.older.use(device.dev))
        return (
            replace(device, in_use=description, used_by_mount=mount, used_read_only=read_only)
            if description
            else device
        )

    def is_current(self, device: Device) -> bool:
        """Return True if the device has the use that is recorded for it now, and no other."""
        return (device.in_use, device.used_by_mount, device.used_read_only) == _use_fields(self.older.use(device.dev))

    def with_older_uses(self) -> set[DevNum]:
        """Return the devices with a recorded use, including those that are not in the catalogue."""
        return self.older.devices_in(OlderUseState.SEEN)

    def in_use(self, dev: DevNum) -> bool:
        """True if a use of the device was recorded, or the kernel counts one."""
        counts = self._tables.ledger.get(dev.to_kernel())
        return self.older.use(dev) is not None or (counts is not None and (counts.uses > 0 or counts.inflight > 0))

    def has_uncounted_use(self, devices: Iterable[DevNum]) -> bool:
        """Return True if one of the devices has an older use, or may have one without a counted file."""
        devices = list(devices)
        if self.first_scan_pending and not (devices and self.older.started):
            return True  # the kernel cannot be asked
        return any(self.older.state(dev) in (OlderUseState.UNKNOWN, OlderUseState.SEEN) for dev in devices)

    def forget_ended_uses(self, devices: Iterable[DevNum]) -> None:
        """Drop the note of each use whose device is closed by now, as each question to the record does."""
        for dev in tuple(devices):
            self.older.state(dev)

    def lost_devices(self) -> list[DevNum]:
        """List the devices with an unknown LUN, which a lease from before this daemon may be for.

        They are maps whose disks had gone before, all that is stacked on them, and disks whose given name is unknown.
        """
        perhaps = self._catalogue.possibly_lost()
        return [d.dev for d in perhaps if d.lun_unknown or d.resources or self._identities.is_multipath(d.dev)]

    def has_only_carriers(self, dev: DevNum) -> bool:
        """True if only carriers, such as multipath maps, hold a device. That is no use of it.

        It reads the holders now, because a path gets no event when a map takes it. So it must not run on the loop.
        """
        return self._identities.is_held_only_by_carriers(dev)

    def describe_use(self, dev: DevNum, used: Usage) -> str:
        """Describe in one clause the use that a scan has found on a device, or return "".

        It must not run on the loop.
        """
        if used.holders and self._identities.is_held_only_by_carriers(dev, if_unheld=True):
            used = replace(used, holders=())
        # LVM has the disks open for a moment only. To lease them whole for that would look like a conflict.
        return replace(used, writers=[each for each in used.writers if not is_command(each.comm)]).describe()
