# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks whether the revoker could cut the disks of a LUN.

No cut is promised for a disk that cannot be cut, or that the system itself stands on. An NVMe namespace takes all
others of its controllers with it, so these must be guarded too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.known import KnownDevice
from enforcer.linux import nvme_sysfs
from enforcer.model.disks.resource import Device
from enforcer.node.run_files import (
    read_heartbeat,
)
from enforcer.storage import sysfs
from enforcer.storage.identity.system import SWAP


class CutChecks:
    """Finds what keeps a LUN from being cut. ``is_leased`` says whether this node holds a device's leases."""

    def __init__(self, devices: Catalogue, run_dir: Path, root: Path, is_leased: Callable[[Device], bool]) -> None:
        self._devices, self._run_dir, self._root, self._is_leased = devices, run_dir, root, is_leased

    def paths_and_maps(self, lun: str) -> list[Device]:
        """List the bottom devices of a LUN, and its multipath maps."""
        return [device for device in self._devices.non_volumes_on(lun) if is_path_or_map(device)]

    def uncuttable_reason(self, luns: Iterable[str]) -> str:
        """Return why these LUNs cannot all be cut, in one clause, or ""."""
        for lun in sorted(luns):
            # a deleted disk is known until its last close
            disks = [disk for disk in self.paths_and_maps(lun) if _is_map(disk) or self.disk_exists(disk.name)]
            if all(map(_is_map, disks)):
                return f"no disk of {lun} is known"
            for disk in disks:
                if reason := self._cut_blocker(disk):
                    return f"{disk.name} {reason}"
        return ""

    def _cut_blocker(self, disk: Device) -> str:
        """Return why one path or map of a LUN cannot be cut, or ""."""
        if not _is_map(disk) and not nvme_sysfs.is_namespace(disk.name):
            return self._system_use(disk) if self._is_scsi(disk.name) else "is not a SCSI disk, and cannot be cut"
        beat = read_heartbeat(self._run_dir)
        if beat is None or not beat.removes:
            kind = "a multipath map" if _is_map(disk) else "an NVMe namespace"
            return f"is {kind}, which this older enforcer-revoker cannot cut"
        try:
            return self._system_use(disk) or ("" if _is_map(disk) else self._controller_blocker(disk.name))
        except (OSError, sysfs.Unreadable) as error:
            return f"has controllers that cannot be inspected: {error}"

    def _controller_blocker(self, name: str) -> str:
        """Return why the controllers of a namespace must not be deleted, or "".

        Raises OSError, Unreadable.
        """
        if not all(sysfs.exists(f"{each}/{nvme_sysfs.DELETE}") for each in nvme_sysfs.controllers(self._root, name)):
            return "is not attached by a fabric, and cannot be cut"
        for other in nvme_sysfs.neighbours(self._root, name):
            dev = sysfs.read_dev(self._root / "sys/block" / other)
            known = self._devices.known.get(dev) if dev is not None else None
            if known is not None and (reason := self._system_use(known.device)):
                return f"shares its controllers with {other}, which {reason}"
            if known is None or not self._is_enforced(known):
                return f"shares its controllers with {other}, which no rule enforces"
        return ""

    def _is_enforced(self, known: KnownDevice) -> bool:
        """Return True if a rule enforces leases on the device.

        Swap needs its own test: under a lease it counts as the system's, and so as unguarded.
        """
        guarded = known.guarding.guarded or known.device.system == SWAP
        return guarded and not any(self._devices.is_audited(r.lun) for r in known.device.resources)

    def disk_exists(self, name: str) -> bool:
        """Return False if sysfs shows that a disk has gone."""
        try:
            return sysfs.exists(f"{self._root}/sys/block/{name}")
        except sysfs.Unreadable:
            return True

    def _is_scsi(self, name: str) -> bool:
        """Return True if the disk's state can be set (drivers/scsi/scsi_sysfs.c, store_state_field)."""
        device = f"{self._root}/sys/block/{name}/device"
        try:
            return sysfs.real_path(f"{device}/subsystem").endswith("/scsi") and sysfs.exists(f"{device}/state")
        except sysfs.Unreadable:
            return False

    def _system_use(self, disk: Device) -> str:
        """Return which part of the system would be cut with a disk, or "".

        Swap under a lease of ours is not the system's.
        """
        system_devices = self._devices.system_devices()
        below = {dev for device in system_devices for dev in device.below}
        for device in system_devices:
            if disk.dev not in (device.dev, *device.below) or device.dev in below:
                continue  # elsewhere, or named for the sake of what stands on it
            if device.system != SWAP or not self._is_leased(device):
                return device.system
        return ""


def is_path_or_map(device: Device) -> bool:
    """Return True for a bottom device or a multipath map."""
    return not device.below or _is_map(device)


def _is_map(device: Device) -> bool:
    """Return True for a multipath map, but not for its paths, which are carriers too."""
    return device.carrier and device.name.startswith("dm-")
