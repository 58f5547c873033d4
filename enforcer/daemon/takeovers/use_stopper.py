# SPDX-License-Identifier: GPL-2.0-or-later
"""Stops the uses of devices that another node may write to now, and no other use of their LUNs.

The means are those of an eviction. But here the storage refuses nothing, and a filesystem writes a little even at its
shutdown and its umount. So the way to the disk goes first, if it can.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection
from functools import partial

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.shutdowns import ShutDown, shut_down_with_timeout
from enforcer.daemon.leases.raw_users import RawUseStopper
from enforcer.daemon.usage.counts import UseCounts
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.disks.volumes import volume_name
from enforcer.storage import caches
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.util.errors import EnforcerError

_WRITE_BACK_WAIT = WaitPolicy(3.0)


class UseStopper:
    """Stops the uses of devices whose lease is lost.

    ``notice(kind, sentence)`` writes to the audit log.
    """

    def __init__(
        self,
        devices: Devices,
        uses: UseCounts,
        disks: DiskAccess,
        raw_users: RawUseStopper,
        shut_down: ShutDown,
        notice: Callable[[str, str], None],
    ) -> None:
        self._devices, self._uses, self._disks = devices, uses, disks
        self._raw_users, self._shut_down, self._notice = raw_users, shut_down, notice

    def is_used(self, dev: DevNum) -> bool:
        """Return True if a device has a use that may write."""
        known = self._devices.known.get(dev)
        return any(self._uses.writer_counts(dev)) or bool(known and known.device.in_use)

    async def stop(self, lost: Collection[Device], leased_luns: Collection[str], why: str) -> list[Device]:
        """Stop the uses of these devices, and return the devices whose uses go on. Raises nothing.

        ``leased_luns`` have other leases of this node, under which a use may be about to begin. ``why`` is logged.
        """
        numbers = {device.dev for device in lost}
        used = [device for device in lost if self.is_used(device.dev)]
        luns = sorted({resource.lun for device in used for resource in device.resources})
        cut = set[str]()
        for lun in luns:
            if lun not in leased_luns and not self._has_other_use(lun, numbers):
                names, is_complete = await self._raw_users.cut_lun(lun)
                self._report_cut(names, why)
                cut.update([lun] if is_complete else [])
        left = [device for device in used if not cut.issuperset(resource.lun for resource in device.resources)]
        failing = await self._fail_volumes(left, numbers, why)
        left = [device for device in left if failing.isdisjoint((device.dev, *device.below))]
        shut_down = await shut_down_with_timeout(self._shut_down, [device.dev for device in used])
        return await self._forbid_writes(left, shut_down)

    def _has_other_use(self, lun: str, lost: Collection[DevNum]) -> bool:
        """Return True if another device on the LUN is in use.

        A device that carries others is open for their sake. Of any other, a reader counts too.
        """
        others = [each for each in self._devices.catalogue.on_lun(lun) if each.dev not in lost]
        programs = self._opened_by_programs() if others else ()  # it reads all uses of the node
        for device in others:
            if device.system or device.dev in programs:
                return True
            is_open = self._disks.is_open(device.dev) or self._devices.uses.in_use(device.dev)
            if is_open and not self._devices.catalogue.above(device.dev):
                return True
        return False

    async def _fail_volumes(self, used: Collection[Device], lost: Collection[DevNum], why: str) -> set[DevNum]:
        """Give the logical volumes among and below these devices an error table, and return those that have it."""
        known, failing = self._devices.known, set[DevNum]()
        stacks = {dev for device in used for dev in (device.dev, *device.below) if dev in lost and dev in known}
        volumes = [known[dev].device for dev in sorted(stacks) if volume_name(known[dev].device)]
        for volume in volumes:
            if volume.error_table:
                failing.add(volume.dev)
            elif await self._raw_users.fail_volume(volume):
                failing.add(volume.dev)
                self._report_cut([volume.name], why)
        return failing

    async def _forbid_writes(self, used: Collection[Device], shut_down: Collection[DevNum]) -> list[Device]:
        """Make these devices read-only. That stops a program, but no driver and no filesystem."""
        programs, unstoppable = self._opened_by_programs(), []
        for device in used:
            above = self._devices.catalogue.above(device.dev)
            is_mapped = any(each.name.startswith("dm-") for each in above)
            if is_mapped and device.dev not in programs:
                continue  # the uses of the map count by its own number
            is_read_only = await self._raw_users.forbid_writes(device)
            is_claimed = 0 in self._uses.writers().get(device.dev, ()) or device.used_by_mount
            if not is_read_only or (is_claimed and not is_mapped and device.dev not in shut_down):
                unstoppable.append(device)
            else:
                await self._write_back(device)
        return unstoppable

    async def _write_back(self, device: Device) -> None:
        """Dirty pages ignore the flag, and cannot be dropped. The later they land, the more newer data they destroy."""
        with contextlib.suppress(OSError, EnforcerError):
            await self._disks.ask(_WRITE_BACK_WAIT, device.dev, partial(caches.flush_and_drop, self._disks, device.dev))

    def _opened_by_programs(self) -> set[DevNum]:
        return {dev for dev, processes in self._uses.writers().items() if any(processes)}  # 0 is the kernel

    def _report_cut(self, names: Collection[str], why: str) -> None:
        if names:
            self._notice("cut", f"{', '.join(names)} cut off: {why}")
