# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that finds the pools whose leases a request needs, beside those of its devices.

md and ZFS take a refused disk for a missing one, so each use of theirs needs the pool's lease. btrfs and LVM RAID lease
all members that the node sees in one grant. They need it too, because two nodes may see different members.

A program that opens a disk raw needs no such lease. The label may be a guest's, and the clones of a guest share it.
"""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace

from enforcer.daemon.devices.pool_members import PoolMembers
from enforcer.daemon.pools.readings import PoolReader
from enforcer.daemon.pools.watch import PoolWatch
from enforcer.daemon.requests.mount_options import read_options
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.kernel import abi
from enforcer.kernel.tables import Tables
from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import Device, UseKind
from enforcer.model.intent import Source, Verdict
from enforcer.model.request_clock import own_timeouts
from enforcer.storage.commands.transient_errors import retry_until_ready
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.filesystems.mountdata import last_option, parse_options
from enforcer.storage.pools.labels import PoolLabel
from enforcer.storage.pools.lvm_raid import is_raid, raid_pool

#: Their opens come before the driver's, and decide which disks it gets.
TOOLS = {"mdadm": PoolKind.MD, "zpool": PoolKind.ZFS}
_MD_MAJOR = 9


def driver_of(request: Request) -> PoolKind | None:
    """Return the driver for which a request wants its device; None for any other use."""
    entry = request.entry
    if entry.op is abi.Op.POOL:
        return PoolKind.MD if entry.cmd >> 8 & 0xFF == _MD_MAJOR else PoolKind.ZFS
    if entry.op is not abi.Op.FILE_OPEN or entry.dev is None or entry.dev.major == _MD_MAJOR:
        return None  # an array that becomes a member is judged at that ioctl
    return TOOLS.get(request.caller.comm)


async def label_of(device: Device, driver: PoolKind, readings: PoolReader, members: PoolMembers) -> PoolLabel:
    """Read the label for a request. Raises OSError."""
    with nullcontext() if members.get(device) is None else own_timeouts():  # a known member goes on without an answer
        return await retry_until_ready(lambda: readings.read_label(device.dev, driver))


class PoolStage:
    """Finds the pools of a request.

    It reads the label each time, because another node may have written it.
    """

    def __init__(self, watch: PoolWatch, members: PoolMembers, tables: Tables, disks: DiskAccess) -> None:
        self._watch = watch
        self._readings = watch.reader
        self._members = members
        self._tables = tables

    async def choose(self, request: Request) -> Verdict | None:
        """Record the pools in the request, or refuse if they cannot be determined."""
        device = request.resolved.device
        if device is None:
            return GO_ON
        driver = driver_of(request)
        try:
            if driver is not None:
                return await self._choose_for_member(request, device, driver)
            if request.kind is UseKind.MOUNT and request.resolved.fstype == "btrfs":
                request.pools = await self._btrfs_pools(request, device)
        except OSError as error:
            reason = error.strerror or str(error) or "no answer"
            return request.refuse(Source.POLICY, f"its label cannot be read, so its pool is unknown: {reason}")
        request.pools |= self._readings.pools_to_lease(device.dev, filter(None, [_raid_pool_of(request, device)]))
        request.pools |= self._readings.pools_to_lease(device.dev, self._watch.kernel_pools.unleased_halves(device))
        return GO_ON

    async def _choose_for_member(self, request: Request, device: Device, driver: PoolKind) -> Verdict | None:
        try:
            label = await label_of(device, driver, self._readings, self._members)
        except OSError:
            if (member := self._members.get(device)) is not None:
                request.pools = member.pools  # a failed disk, whose lease has been here since its label was read
            elif self._readings.has_pool_leases(device.dev):
                raise
            return GO_ON
        if label.auxiliary and abi.AskFlag.READ_ONLY in request.entry.flags:
            # Every import probes all spares and cache disks that it sees. It would take them from their own pool.
            probe = request.permit(Source.POLICY, "zpool only checks whether a spare or a cache disk is busy")
            return replace(probe, commands_only=True, final=False)
        request.pools = self._readings.pools_to_lease(
            device.dev, label.pools.union(filter(None, [request.joining_pool]))
        )
        for pool in filter(self._watch.is_outdated, request.pools):
            return request.refuse(
                Source.STORE, f"the {pool} is suspended here, and has lost its lease", "reboot this node"
            )
        if request.entry.op is abi.Op.POOL and not all(map(self._members.is_running, request.pools)):
            # Not at the probes: a disk that was slow has until now, and a dead one is waited for only once.
            await self._watch.refused.find_pools((request.entry.tid, request.entry.start_ns), driver)
        return await self._check_earlier_refusals(request, device)

    async def _check_earlier_refusals(self, request: Request, device: Device) -> Verdict | None:
        entry = request.entry
        thread = entry.tid, entry.start_ns
        for pool in sorted(each for each in request.pools if not self._members.is_running(each)):
            first = await self._watch.refused.find_blocking_refusal(
                thread, pool, device, for_driver=entry.op is abi.Op.POOL
            )
            if first is not None:
                reason = f"this command was refused another member of the {pool}: {first.reason}"
                refusal = request.refuse(Source.STORE, reason, first.remedy)
                return replace(refusal, blocking=first.blocking, needs_rebuild=first.needs_rebuild)
        return GO_ON

    async def _btrfs_pools(self, request: Request, device: Device) -> frozenset[Pool]:
        """Return the pools that a mount of btrfs needs. Raises OSError, Unreadable."""
        devices = [device.dev, *(other.dev for other in request.resolved.others)]
        degraded = last_option(parse_options(read_options(request.entry, self._tables) or b""), b"degraded") is not None
        if not (len(devices) > 1 or degraded) or not self._readings.any_has_pool_leases(devices):
            return frozenset()
        if any(device.dev in members for members in self._watch.kernel_pools.mounted_btrfs().values()):
            return frozenset()  # another subvolume is no new writer, and the rounds see to the lease
        return (await retry_until_ready(lambda: self._readings.read_label(device.dev, PoolKind.BTRFS))).pools


def _raid_pool_of(request: Request, below: Device) -> Pool | None:
    """Return the pool of a table of LVM RAID, or None.

    By default, LVM activates RAID without a missing disk.
    """
    table = request.resolved.named_table
    return raid_pool(table.name, table.uuid, below) if table and is_raid(table) else None
