# SPDX-License-Identifier: GPL-2.0-or-later
"""Find signs that a disk stays with this node, or may move to another one.

No bus proves that a disk stays.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from enforcer.boot.fstab.check import DeviceFinder, read_boot
from enforcer.boot.hold import members, udev
from enforcer.daemon.claims.claim_file import NO_SETS, Sets
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.known import widened
from enforcer.model.disks.resource import Device
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.pools.lvm_raid import is_raid_leg

_NETWORKS = frozenset({"iscsi", "fc", "nvme-fabrics", "rbd"})
_MEMBER_TYPES = ("_member", "bcache")  # blkid's types of the members of LVM, md, ZFS and bcache
_ZFS = "zfs_member"  # no device lies above it
_POOL_TYPES = ("linux_raid_member", "btrfs", _ZFS)  # all members of one have the same UUID
_UUIDS = ("ID_FS_UUID_ENC", "ID_PART_TABLE_UUID")
_TABLES = ("etc/fstab", "etc/crypttab")
_RESCAN_S = 63.0  # units and Pacemaker's stored resources change without a word


class MobilitySigns(NamedTuple):
    """The LUNs that have each sign."""

    remote: frozenset[str] = frozenset()
    booted: frozenset[str] = frozenset()  # a line or unit of the boot uses them
    stacked: frozenset[str] = frozenset()  # local members of a stack that runs here, even without a line
    managed: frozenset[str] = frozenset()  # a resource of Pacemaker names them, and the boot uses no other part
    uuids: Sets = NO_SETS
    lines: Sets = NO_SETS  # the device paths of the boot's lines that lead to each LUN
    missing: frozenset[str] = frozenset()  # and those that lead to no device
    pools: frozenset[frozenset[str]] = frozenset()  # the LUNs of each array or pool that may run without some of them


class MobilityScanner:
    """Scans this node for signs that its disks stay or move.

    ``managed()`` lists the devices that Pacemaker's resources name. ``cib()`` changes when those may have.
    """

    def __init__(
        self,
        devices: Devices,
        disks: DiskAccess,
        managed: Callable[[], Awaitable[Sequence[Device]]],
        cib: Callable[[], object],
    ) -> None:
        self._devices, self._disks, self._root, self._managed, self._cib = devices, disks, disks.root, managed, cib
        self._cache_key: tuple[object, ...] = ()
        self._next_scan_s = -math.inf
        self.found = MobilitySigns()

    async def refresh(self) -> None:
        """Update ``found``, unless nothing has changed and the last scan is recent."""
        now_s = asyncio.get_running_loop().time()
        cache_key = (self._devices.catalogue.changes, self._cib(), await asyncio.to_thread(self._table_change_times))
        if cache_key == self._cache_key and now_s < self._next_scan_s:
            return
        # Each node has its own replica.
        managed = [self._with_hardware_name(x) for x in await self._managed() if not x.backing]
        devices = [self._with_hardware_name(each.own) for each in self._devices.known.values()]
        found = await asyncio.to_thread(self._read, devices, managed)
        if self.is_between_boots():  # a shutdown stops the stacks, and then takes the disks away
            old = self.found
            remote, booted, stacked = old.remote | found.remote, old.booted | found.booted, old.stacked | found.stacked
            found = found._replace(remote=remote, booted=booted, stacked=stacked, managed=old.managed | found.managed)
        self.found, self._cache_key, self._next_scan_s = found, cache_key, now_s + _RESCAN_S

    def _with_hardware_name(self, device: Device) -> Device:
        """Add its hardware's name to a copy in use, which has only the content name that it has lost."""
        found = known.scanned if (known := self._devices.known.get(device.dev)) else None
        return widened(device, [found]) if found and not {*found.resources} <= {*device.resources} else device

    async def content_of(self, lun: str) -> frozenset[str]:
        """Return the UUIDs on a local disk, or the paths of its lines if it is blank.

        A line proves nothing of a disk with data: a shared one in use may have got the name of a missing one.
        """
        devices = self._devices.catalogue.on_lun(lun)

        def read() -> frozenset[str]:
            if lun in (found := self._read(devices, ())).remote:
                return frozenset()
            labels = (members.read(self._disks, x, None) for x in devices)  # udev runs mdadm before it makes a record
            uuids = frozenset({*found.uuids.get(lun, ()), *(each.uuid for each in labels if each)})
            return uuids or found.lines.get(lun, frozenset())

        with contextlib.suppress(OSError):
            return await asyncio.to_thread(read)
        return frozenset()

    def _table_change_times(self) -> list[int]:
        return [path.stat().st_ctime_ns for name in _TABLES if (path := self._root / name).exists()]

    def _read(self, devices: Sequence[Device], managed: Sequence[Device]) -> MobilitySigns:
        remote = _luns(each for each in devices if not _NETWORKS.isdisjoint(each.all_transports))
        records = [(each, udev.read_record(self._root, each.dev).properties) for each in devices]
        types, lower = (
            ((x, record.get("ID_FS_TYPE", "")) for x, record in records),
            {y for x in devices for y in x.below},
        )
        stacked = _luns(x for x, kind in types if kind == _ZFS or (kind.endswith(_MEMBER_TYPES) and x.dev in lower))
        uuids = _by_lun((each, record.get(key, "")) for each, record in records for key in _UUIDS)
        line_devices: list[tuple[Device | None, str]] = []
        with contextlib.suppress(OSError):  # the check of the next boot reports that
            boot, finder = read_boot(self._root, None), DeviceFinder(self._root, devices)
            line_devices = [(finder.find(x.disk), x.disk) for x in boot.lines if x.disk and boot.starter(x)]
        lines, missing = _by_lun(line_devices), frozenset(path for device, path in line_devices if device is None)
        used = {value for lun in lines for value in uuids.get(lun, ())}  # a line finds only one disk of a btrfs
        booted = frozenset(lines).union(lun for lun, ids in uuids.items() if ids & used)
        moved = _luns(managed)
        parts = [
            resource for device, _ in line_devices if device for resource in device.resources if resource.lun in moved
        ]
        own = {x.lun for x in parts if not any(x.overlaps(resource) for each in managed for resource in each.resources)}
        return MobilitySigns(remote, booted, stacked - remote, moved - own, uuids, lines, missing, _pools(records))

    def is_between_boots(self) -> bool:
        """Return True while the system boots or shuts down (systemd-user-sessions(8)).

        Its disks may be away then.
        """
        return os.access(self._root / "run/nologin", os.F_OK)


def _luns(devices: Iterable[Device]) -> frozenset[str]:
    return frozenset(resource.lun for device in devices for resource in device.resources)


def _pools(records: Sequence[tuple[Device, Mapping[str, str]]]) -> frozenset[frozenset[str]]:
    """Group the LUNs by udev's records. The legs of LVM's RAID are known only while it runs."""
    by_uuid: dict[str, list[Device]] = {}
    for device, record in records:
        if record.get("ID_FS_TYPE") in _POOL_TYPES and (uuid := record.get("ID_FS_UUID_ENC")):
            by_uuid.setdefault(uuid, []).append(device)
    legs = {device.dev for device, _ in records if is_raid_leg(device)}
    raids = ([device] for device, _ in records if not legs.isdisjoint(device.below))
    return frozenset(luns for luns in map(_luns, (*by_uuid.values(), *raids)) if len(luns) > 1)


def _by_lun(ids: Iterable[tuple[Device | None, str]]) -> Sets:
    found: dict[str, set[str]] = {}
    for device, value in ids:
        for lun in _luns([device] if device and value else ()):
            found.setdefault(lun, set()).add(value)
    return {lun: frozenset(some) for lun, some in found.items()}
