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
from enforcer.daemon.pools.readings import PoolReadings
from enforcer.daemon.pools.watch import PoolWatch
from enforcer.daemon.requests.mount_options import read_options
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.kernel import abi
from enforcer.kernel.tables import Tables
from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import Device, UseKind
from enforcer.model.intent import Source, Verdict
from enforcer.model.request_clock import own_limits
from enforcer.storage.commands.not_now import until_ready
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.filesystems.mountdata import last, parse_options
from enforcer.storage.pools.labels import Label
from enforcer.storage.pools.lvm_raid import is_raid, raid_pool

#: Their opens come before the driver's, and decide which disks it gets.
TOOLS = {"mdadm": PoolKind.MD, "zpool": PoolKind.ZFS}
_MD_MAJOR = 9


def driver_of(request: Request) -> PoolKind | None:
    """Tell for which driver a request wants its device; None for any other use."""
    entry = request.entry
    if entry.op is abi.Op.POOL:
        return PoolKind.MD if entry.cmd >> 8 & 0xFF == _MD_MAJOR else PoolKind.ZFS
    if entry.op is not abi.Op.FILE_OPEN or entry.dev is None or entry.dev.major == _MD_MAJOR:
        return None  # an array that becomes a member is judged at that ioctl
    return TOOLS.get(request.caller.comm)


async def label_of(device: Device, driver: PoolKind, readings: PoolReadings, members: PoolMembers) -> Label:
    """Read the label for a request. Raises OSError."""
    with nullcontext() if members.of(device) is None else own_limits():  # a known member goes on without an answer
        return await until_ready(lambda: readings.label(device.dev, driver))


class PoolStage:
    """Reads the label at each request, because another node may have written it."""

    def __init__(self, watch: PoolWatch, members: PoolMembers, tables: Tables, disks: DiskAccess) -> None:
        self._watch = watch
        self._readings = watch.readings
        self._members = members
        self._tables = tables

    async def choose(self, request: Request) -> Verdict | None:
        """Write down the pools, or refuse because they cannot be told."""
        device = request.found.device
        if device is None:
            return GO_ON
        driver = driver_of(request)
        try:
            if driver is not None:
                return await self._of_member(request, device, driver)
            if request.kind is UseKind.MOUNT and request.found.fstype == "btrfs":
                request.pools = await self._of_btrfs(request, device)
        except OSError as error:
            why = error.strerror or str(error) or "no answer"
            return request.refuse(Source.POLICY, f"its label cannot be read, so its pool is unknown: {why}")
        request.pools |= self._readings.needed(device.dev, filter(None, [_raid_volume(request, device)]))
        request.pools |= self._readings.needed(device.dev, self._watch.sets.unleased_halves(device))
        return GO_ON

    async def _of_member(self, request: Request, device: Device, driver: PoolKind) -> Verdict | None:
        try:
            label = await label_of(device, driver, self._readings, self._members)
        except OSError:
            if (member := self._members.of(device)) is not None:
                request.pools = member.pools  # a failed disk, whose lease has been here since its label was read
            elif self._readings.is_on(device.dev):
                raise
            return GO_ON
        if label.auxiliary and abi.AskFlag.READ_ONLY in request.entry.flags:
            # Every import probes all spares and cache disks that it sees. It would take them from their own pool.
            probe = request.permit(Source.POLICY, "zpool only checks whether a spare or a cache disk is busy")
            return replace(probe, commands_only=True, final=False)
        request.pools = self._readings.needed(device.dev, label.pools.union(filter(None, [request.joins])))
        for pool in filter(self._watch.is_outdated, request.pools):
            return request.refuse(
                Source.STORE, f"the {pool} is suspended here, and has lost its lease", "reboot this node"
            )
        if request.entry.op is abi.Op.POOL and not all(map(self._members.runs, request.pools)):
            # Not at the probes: a disk that was slow has until now, and a dead one is waited for only once.
            await self._watch.refused.find_pools((request.entry.tid, request.entry.start_ns), driver)
        return await self._after_refusal(request, device)

    async def _after_refusal(self, request: Request, device: Device) -> Verdict | None:
        entry = request.entry
        thread = entry.tid, entry.start_ns
        for pool in sorted(each for each in request.pools if not self._members.runs(each)):
            first = await self._watch.refused.blocking(thread, pool, device, for_driver=entry.op is abi.Op.POOL)
            if first is not None:
                why = f"this command was refused another member of the {pool}: {first.reason}"
                refusal = request.refuse(Source.STORE, why, first.remedy)
                return replace(refusal, blocking=first.blocking, needs_rebuild=first.needs_rebuild)
        return GO_ON

    async def _of_btrfs(self, request: Request, device: Device) -> frozenset[Pool]:
        """Raises OSError, Unreadable."""
        devices = [device.dev, *(other.dev for other in request.found.others)]
        degraded = last(parse_options(read_options(request.entry, self._tables) or b""), b"degraded") is not None
        if not (len(devices) > 1 or degraded) or not self._readings.is_on_for_set(devices):
            return frozenset()
        if any(device.dev in members for members in self._watch.sets.btrfs().values()):
            return frozenset()  # another subvolume is no new writer, and the rounds see to the lease
        return (await until_ready(lambda: self._readings.label(device.dev, PoolKind.BTRFS))).pools


def _raid_volume(request: Request, below: Device) -> Pool | None:
    """LVM activates RAID without a missing disk by default."""
    table = request.found.named
    return raid_pool(table.name, table.uuid, below) if table and is_raid(table) else None
