# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that finds the pools whose leases a request needs, beside those of its devices.

md and ZFS take a refused disk for a missing one, so each use of theirs needs the pool's lease. btrfs and LVM RAID lease
all members that the node sees in one grant. Two nodes can only split them if they see different members.

A program that opens a disk raw needs no such lease. The label may be a guest's, and the clones of a guest share it.
"""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from functools import partial

from enforcer.kernel import abi
from enforcer.kernel.tables import Tables
from enforcer.model.intent import Source, Verdict
from enforcer.model.pools import Pool, PoolKind
from enforcer.model.request_clock import own_limits
from enforcer.model.resource import Device, UseKind
from enforcer.model.volumes import lies_on_volumes
from enforcer.storage import names, superblocks
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.mountdata import last, parse_options
from enforcer.storage.pools.labels import Label
from enforcer.workflow.disks.pool_members import PoolMembers
from enforcer.workflow.pools.readings import PoolReadings
from enforcer.workflow.pools.watch import PoolWatch
from enforcer.workflow.requests.lease_mode import SUPERBLOCK
from enforcer.workflow.requests.mount_options import read_options
from enforcer.workflow.requests.request import GO_ON, Request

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
        return await readings.label(device.dev, driver)


class PoolStage:
    """Reads the label at each request, because another node may have written it."""

    def __init__(self, watch: PoolWatch, members: PoolMembers, tables: Tables, disks: DiskAccess) -> None:
        self._watch = watch
        self._readings = watch.readings
        self._members = members
        self._tables = tables
        self._disks = disks

    async def choose(self, request: Request) -> Verdict | None:
        """Write down the pools, or refuse because they cannot be told."""
        device = request.found.device
        if device is None:
            return GO_ON
        driver = driver_of(request)
        try:
            if driver is not None:
                return await self._of_member(request, device, driver)
            pool = _raid_volume(request, device) or await self._degraded_btrfs(request, device)
        except OSError as error:
            why = error.strerror or str(error) or "no answer"
            return request.refuse(Source.POLICY, f"its label cannot be read, so its pool is unknown: {why}")
        request.pools = self._readings.needed(device.dev, filter(None, [pool]))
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
            probe = request.permit(Source.POLICY, "zpool only looks whether a spare or a cache disk is busy")
            return replace(probe, commands_only=True, final=False)
        request.pools = self._readings.needed(device.dev, label.pools.union(filter(None, [request.joins])))
        for pool in filter(self._watch.is_outdated, request.pools):
            return request.refuse(
                Source.STORE, f"the {pool} is suspended here, and has lost its lease", "reboot this node"
            )
        return GO_ON

    async def _degraded_btrfs(self, request: Request, device: Device) -> Pool | None:
        if request.kind is not UseKind.MOUNT or request.found.fstype != "btrfs":
            return None
        if last(parse_options(read_options(request.entry, self._tables) or b""), b"degraded") is None:
            return None
        read = partial(superblocks.read_device, self._disks, device.dev, superblocks.BTRFS_AT, superblocks.BTRFS_SIZE)
        own = superblocks.btrfs(await self._disks.ask(SUPERBLOCK, device.dev, read))
        return Pool(PoolKind.BTRFS, own.fsid.hex()) if own is not None and own.num_devices > 1 else None


def _raid_volume(request: Request, below: Device) -> Pool | None:
    """LVM activates RAID without a missing disk by default. A copy of the group has the same volume, in a new group."""
    table = request.found.named
    volume = names.lvm_uuid(table.uuid) if table is not None else None
    if table is None or volume is None or all(target.type != "raid" for target in table.targets):
        return None
    group, name, _ = names.lvm_names(table.name) or ("", "", "")
    if not lies_on_volumes(below):  # the group is leased whole, and its disks would collect a pool for each volume
        return Pool(PoolKind.LVM, volume.vg.ljust(48, "0"), group)
    return Pool(PoolKind.LVM, volume.vg[:16] + volume.lv, f"{group}/{name}")
