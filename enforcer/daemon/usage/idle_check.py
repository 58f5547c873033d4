# SPDX-License-Identifier: GPL-2.0-or-later
"""Check that a device is unused and flushed, before its lease is released.

Counts alone are not enough: a claim inside the kernel may be older than they are, so every device must let itself be
opened exclusively. And a writer that has closed its file may have left dirty pages: the kernel writes them back at the
close only if nobody else has the device open, not even for reading (bdev_release, block/bdev.c). What is written back
after the lease has gone is written into somebody else's filesystem. A path that is down cannot be written back, so it
keeps the lease if its last close has left such pages, and somebody still has it open.

An internal map of LVM is not opened exclusively. Instead, the kernel must count no opener of it.

A use can outlast its disks, as when another mount namespace keeps a copy of the mount. See :class:`GoneDisks`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from functools import partial

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.guard.guard_leases import most_specific
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.devices.long_waits import KeepWaiting, ask_with_long_wait
from enforcer.daemon.usage.counts import UseCounts
from enforcer.daemon.usage.scans import UsageScanner
from enforcer.model.disks.pools import PoolKind, is_pool, pools_in
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.disks.volumes import is_change
from enforcer.model.kept import KeptCause, KeptReason
from enforcer.model.lease import Lease
from enforcer.node.removals import read_removals
from enforcer.storage import caches, paths
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.identity.stack import read_layer
from enforcer.storage.lvm.tables import is_internal
from enforcer.storage.mounts import btrfs_siblings
from enforcer.storage.pools import btrfs
from enforcer.storage.sysfs import Unreadable
from enforcer.storage.usage import exclusive_open
from enforcer.storage.usage.mount_points import mount_points
from enforcer.storage.usage.scan import Usage
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError
from enforcer.util.index import GroupIndex

log = logging.getLogger(__name__)
UsageSnapshot = Mapping[DevNum, Usage]
CLAIM_WAIT = WaitPolicy(8.0)  # after this, a release makes way for a caller who wants its LUN
CACHES_WAIT = WaitPolicy(8.0)
_SYSFS_WAIT = WaitPolicy(8.0)


def is_claimed(devices: Devices, disks: DiskAccess, dev: DevNum) -> bool:
    """True if something on this node has claimed the device, or if that is unknown.

    Maps that carry it are no use: what uses them is counted by their own numbers. It waits for the disk, so it must not
    run on the loop.
    """
    if devices.uses.has_only_carriers(dev):
        return False
    is_open = _is_internal_map_open(devices, disks, dev)
    return exclusive_open.probe_exclusive(disks, dev) is not False if is_open is None else is_open


def _is_closed(devices: Devices, disks: DiskAccess, dev: DevNum) -> bool:
    """Return True if the kernel counts no opener of a device, nor of the disk if it is a partition."""
    known = devices.known.get(dev)
    if known is None:
        return False
    whole = known.device.below[:1] if known.device.start and not known.device.name.startswith("dm-") else ()
    return all(disks.is_open(each) is False for each in (dev, *whole))


def _is_internal_map_open(devices: Devices, disks: DiskAccess, dev: DevNum) -> bool | None:
    """Ask the kernel whether an internal map of LVM is open, without opening it.

    It returns None for other devices, or without an answer.
    """
    known = devices.known.get(dev)
    return disks.is_open(dev) if known is not None and is_internal(known.device) else None


class GoneDisks:
    """Writes off the uses that can reach no disk any more.

    The ordinary release then finds their leases unused.

    The kernel must have deleted every disk under a use, and have ended their requests. A map above them can still be
    given a table with a new disk, as by ``lvchange --refresh``. So it keeps the lease while the host has it mounted, or
    a program has it open. Otherwise it is noted as *dead*, and gets no disk while it is in use.
    """

    def __init__(self, devices: Devices, uses: UseCounts, disks: DiskAccess) -> None:
        self._devices = devices
        self._known = devices.known
        self._uses = uses
        self._disks = disks
        self._cache_key: object = None
        self._diskless: list[DevNum] = []
        self._loads: dict[DevNum, int] = {}  # boot clock until which a map may get a table that was admitted
        self._snapshot: UsageSnapshot | None = None
        self._orphans: list[DevNum] = []

    def suspects(self) -> list[DevNum]:
        """List the devices in use that seem to have lost a disk. It reads no file, and is cheap if there is none."""
        gone = self._devices.classifier.gone
        if self._cache_key != (self._devices.catalogue.changes, gone):
            self._cache_key = self._devices.catalogue.changes, gone
            self._diskless = [dev for dev, known in self._known.items() if self._lacks_disk(known, gone)]
        return [dev for dev in self._diskless if self._devices.uses.in_use(dev)]

    def _lacks_disk(self, known: KnownDevice, gone: Container[DevNum]) -> bool:
        device = known.device
        if known.dead or not (device.resources or device.lun_unknown):
            return False
        stack = [None if dev in gone else self._known.get(dev) for dev in (device.dev, *device.below)]
        return any(each is None or each.dead or not (each.device.below or _is_disk(each.device)) for each in stack)

    async def write_off(self, leases: Collection[Lease], *, inherited: bool) -> bool:
        """Write off the uses without disks, and return True if there were any. Raises nothing.

        ``leases``: all that are held. ``inherited``: one of them may be for a map whose LUN nobody can tell.
        """
        suspects = self.suspects()
        ties = {lease.resource: _link_keys(lease) for lease in leases} if suspects else {}
        tied = GroupIndex[object, ResourceId]()
        for resource, some in ties.items():
            tied.put(resource, some)
        tried = set[DevNum]()
        done = False
        for dev in suspects:
            known = self._known.get(dev)
            if dev in tried or known is None or known.dead:
                continue
            if not known.guarding.guarded or not (known.device.resources or inherited):
                continue
            own = filter(None, (most_specific(ties, resource) for resource in known.device.resources))
            try:
                use = self._whole_use(
                    known.device, {each for one in own for tie in ties[one] for each in tied.items_in(tie)}
                )
                tried.update(device.dev for device in use)
                done |= await self._write_off(use)
            except (OSError, EnforcerError) as error:
                log.warning("%s cannot be written off: %s", known.device.name, str(error) or "no answer")
        return done

    def _whole_use(self, device: Device, leased: Iterable[ResourceId]) -> list[Device]:
        """List the device, all that is in use under these leases, and all that stands on one of them.

        The leases need not name all members of a btrfs, so the kernel is asked for those. Raises Unreadable.
        """
        counted = (dev for resource in leased for dev in self._devices.entries.devices_keeping(resource))
        used = [device, *(self._known[dev].device for dev in counted if self._devices.uses.in_use(dev))]
        use = {each.dev: each for low in used for each in (low, *self._devices.catalogue.above(low.dev))}
        names = {each.name for each in use.values()}
        for members in btrfs.members(self._disks.root).values():
            for name, dev in members.items() if names & members.keys() else ():
                if dev is not None:
                    use[dev] = self._known[dev].device if dev in self._known else Device(dev, name, (), ())
        return list(use.values())

    async def _write_off(self, use: list[Device]) -> bool:
        began_ns = boot_ns()
        if self._devices.uses.first_scan_pending or any(map(self._devices.table.pools.get, use)):
            return False  # md and ZFS take a disk back that returns
        luns = {resource.lun for device in use for resource in device.resources}
        whole = [device.dev for lun in luns for device in self._devices.catalogue.on_lun(lun) if _is_disk(device)]
        maps = await self._disks.ask(_SYSFS_WAIT, use[0].dev, partial(self._dead_maps, use, luns, whole))
        if maps is None or not all(self._stays_dead(dev, began_ns) for dev in maps):
            return False
        for dev, generation in maps.items():
            self._devices.dead_maps.add(dev, generation)
        for dev in maps:
            self._devices.classifier.reclassify_one(dev)
        for device in use:
            if device.dev not in maps and not self._disks.exists(device.dev):
                self._devices.classifier.drop(device.dev)
        log.warning("%s is still open, but no disk is left below it, so it keeps no lease", use[0].name)
        return True

    def _dead_maps(self, use: list[Device], luns: set[str], whole: list[DevNum]) -> dict[DevNum, str] | None:
        """Find the maps of a use that can write no more. None if the use may still write.

        ``whole`` lists all disks of its LUNs.
        """
        maps: dict[DevNum, str] = {}
        for device in use:
            found = paths.dead_maps(self._disks, device.dev)
            if found is None or not (found or paths.is_deletion_visible(device.name)):
                return None
            if not found and any(map(self._disks.exists, device.below)):
                return None  # a partition goes before its disk
            maps |= found
        if maps and any(map(self._disks.exists, whole)):
            return None  # the map may be about to get that disk
        if any(read_layer(self._disks.root, dev).gone for dev in maps) and self._is_still_active(use):
            return None  # somebody may mend the map, and no other node must have written by then
        run_dir = self._devices.run_dir
        if run_dir is not None and any(luns.intersection(each.luns) for each in read_removals(run_dir)):
            return None  # the way back from a cut waits for the end of these uses
        return None if paths.is_deleting(self._disks.root) else maps  # last: the disks had left sysfs by then

    def _is_still_active(self, use: list[Device]) -> bool:
        """Return True if a use is more than idle maps, and filesystems that the host has not mounted."""
        used = {device.dev for device in use if self._devices.uses.in_use(device.dev)}
        # An idle loop device hides no use: the kubelet puts one on each block volume, and the pod opens the volume.
        holders = (device for device in use if device.dev in used or device.name.startswith("dm-"))
        tops = used.difference(*(device.below for device in holders))
        raw = tops.difference(self._uses.mounted_devices(), btrfs_siblings(self._disks.root, list(tops)))
        return bool(raw or mount_points(self._disks.root, tops))

    def _stays_dead(self, dev: DevNum, since_ns: int) -> bool:
        """Return True if the gate can keep a map from getting a new disk.

        Without a daemon, it knows only of counted uses.
        """
        known = self._known.get(dev)
        if (
            known is None
            or self._loads.get(dev, 0) >= since_ns
            or (known.device.in_use and not self._uses.is_busy(dev))
        ):
            return False
        return _is_enforced(known) and _is_enforced(
            self._devices.classifier.classify_dead(known.scanned or known.device)
        )

    def has_dead_maps(self) -> bool:
        return any(known.dead for known in self._known.values())

    def admit_table(self, dev: DevNum, until_ns: int) -> bool:
        """Return True if a map may get a table that leads to a disk. Raises OSError.

        The map is not written off before ``until_ns``.
        """
        known = self._known.get(dev)
        if dev in self._devices.dead_maps:
            stack = [dev, *(device.dev for device in self._devices.catalogue.above(dev))]
            counted = any(self._uses.is_busy(each) or self._uses.has_dirty_pages(each) for each in stack)
            same = self._disks.exists(dev)  # the next map with this number is not in sysfs before its first table
            if (
                same
                and (counted or self._devices.uses.has_uncounted_use(stack))
                and (known is None or _is_enforced(known))
            ):
                return False
            for each in stack:
                self._devices.dead_maps.discard(each)
                self._devices.classifier.reclassify_one(each)
        self._loads[dev] = max(until_ns, self._loads.get(dev, 0))
        return True

    async def may_still_write(self, snapshot: UsageSnapshot) -> bool:
        """Return True if an open disk that is in no list any more may still have requests.

        It has gone before this daemon began, or its use is older than the counts. Nobody can tell its LUN.
        """
        if snapshot is not self._snapshot:  # one scan serves all leases
            self._snapshot = snapshot
            unknown = filter(self._is_unknown, self._uses.counted_devices())
            self._orphans = [*filter(self._is_unknown, snapshot), *filter(self._uses.is_busy, unknown)]
        try:
            return bool(self._orphans) and await asyncio.to_thread(paths.is_deleting, self._disks.root)
        except Unreadable:
            return True

    def _is_unknown(self, dev: DevNum) -> bool:
        """Return True if a device may have gone.

        A request that names such a device makes it known, but without a LUN.
        """
        known = self._known.get(dev)
        return known is None or not (known.device.resources or self._disks.exists(dev))


def _link_keys(lease: Lease) -> set[object]:
    """List what the leases of one filesystem may have in common: their grant, or their btrfs."""
    return {lease.use, *(pool for pool in pools_in(lease.facts) if pool.kind is PoolKind.BTRFS)}


def _is_disk(device: Device) -> bool:
    return not device.below and not device.name.startswith(("dm-", "loop"))


def _is_enforced(known: KnownDevice) -> bool:
    return known.guarding.guarded and not known.guarding.audit


class IdleCheck:
    """Checks that a device is unused and flushed.

    It examines devices whose counts show no use. If anything is uncertain, the device is not idle.
    """

    def __init__(self, devices: Devices, uses: UseCounts, disks: DiskAccess) -> None:
        self._devices, self._uses, self._disks = devices, uses, disks
        self._scans = UsageScanner(devices.uses.older, uses, devices.uses.describe_use)
        self.gone_disks = GoneDisks(devices, uses, disks)

    def has_unknown_lun_in_use(self, *, unexplained: bool = False) -> bool:
        """True if a device with an unknown LUN is in use."""
        return self.find_unknown_lun(unexplained=unexplained) is not None

    def find_unknown_lun(self, *, unexplained: bool = False) -> KeptReason | None:
        """Find a device in use whose LUN is unknown. Any lease of the previous daemon may be for it.

        ``unexplained``: the lease in question has had no use under this daemon, so it may be for a deleted disk too.
        """
        for dev in self._devices.uses.lost_devices():
            if self._uses.is_busy(dev) or self._may_write([dev]):
                return KeptReason(KeptCause.UNKNOWN_LUN, f"{self._name(dev)} is in use, and nobody can tell its LUN")
        return self._vanished_member() if unexplained else None

    def _vanished_member(self) -> KeptReason | None:
        """Find a mounted btrfs without a pool lease that has lost a member.

        A btrfs that has just grown has no lease as a pool yet. Only its members' leases keep it on one node.
        """
        try:
            mounted = btrfs.members(self._disks.root)
        except Unreadable as error:
            return KeptReason(KeptCause.UNKNOWN_LUN, f"the members of btrfs cannot be listed: {error}")
        known, leases = self._devices.known, self._devices.table.leases
        for pool, members in mounted.items():
            guarded = any(dev in known and known[dev].guarding.guarded for dev in filter(None, members.values()))
            if guarded and None in members.values() and pool.resource not in leases:
                return KeptReason(
                    KeptCause.UNKNOWN_LUN, f"a member of the {pool} has vanished, and nobody can tell its LUN"
                )
        return None

    def _name(self, dev: DevNum) -> str:
        known = self._devices.known.get(dev)
        return known.device.name if known is not None else str(dev)

    def needs_scan(self, resource: ResourceId) -> bool:
        """Return True if a resource may still be in use although its counts are zero."""
        if is_pool(resource.lun):
            return False  # its members keep it
        devices = self._devices.entries.devices_keeping(resource)
        if self._devices.uses.first_scan_pending:
            # An older use of the whole disk has no lease yet, and its reservation could not end.
            devices += [lower for dev in devices for lower in self._devices.known[dev].device.below]
        return self._may_write(devices)

    def _may_write(self, devices: list[DevNum]) -> bool:
        return any(map(self._devices.uses.older.may_write, devices)) or self._devices.uses.has_uncounted_use(devices)

    async def scan_for_uses(self, devices: Iterable[DevNum]) -> bool:
        """Scan the whole machine, and return True if one of the devices is in use. It may take minutes."""
        scan = await self._scans.run(self._disks, list(devices))
        # That ends when the uses of all devices are noted.
        self._devices.uses.first_scan_pending &= self._devices.uses.older.started
        return bool(scan.used) or await self.gone_disks.may_still_write(scan.found)

    async def is_idle(
        self, resource: ResourceId, devices: Iterable[DevNum], held: Container[ResourceId], wrote: bool
    ) -> bool:
        """True if nothing claims these devices of ``resource`` and nothing waits to be written to them.

        ``held``: everything that this node holds; ``wrote``: something may wait. If not, a disk that takes no writes
        here keeps no lease that another node could use.
        """
        return await self.reason_to_keep(resource, devices, held, wrote) is None

    async def reason_to_keep(
        self,
        resource: ResourceId,
        devices: Iterable[DevNum],
        held: Container[ResourceId],
        wrote: bool,
        keep_waiting: Callable[[KeptReason], bool] | None = None,
        *,
        btrfs: bool = False,
    ) -> KeptReason | None:
        """Open each device exclusively and write its cache back. Return why the lease must stay, or None.

        ``held`` and ``wrote`` are as for :meth:`is_idle`. ``keep_waiting`` is called for a disk that is late, and
        decides whether to keep waiting. ``btrfs`` means that the next mount claims the devices before it asks, and
        would take one that we probe for missing.
        """
        if is_change(resource):
            return None  # LVM writes past the cache, and whatever claims its disks has another lease
        for dev in filter(self._disks.exists, devices):
            unopened = KeptReason(
                KeptCause.OPEN, f"{self._name(dev)} could not be opened within {CLAIM_WAIT.within_s:g} s"
            )
            try:
                closed = btrfs and _is_closed(self._devices, self._disks, dev)
                if not closed and await self._is_claimed(
                    resource, dev, held, keep_waiting and partial(keep_waiting, unopened)
                ):
                    return KeptReason(KeptCause.OPEN, f"{self._name(dev)} is still claimed")
            except TimeoutError:
                return unopened
            late = keep_waiting and partial(keep_waiting, self._kept_unwritten(dev, "no answer"))
            if wrote and (problem := await self._write_back(dev, late)):
                return self._kept_unwritten(dev, problem)
        return None

    def _kept_unwritten(self, dev: DevNum, problem: str) -> KeptReason:
        return KeptReason(KeptCause.UNWRITTEN, f"{self._name(dev)} could not be written back: {problem}")

    async def _write_back(self, dev: DevNum, keep_waiting: KeepWaiting | None) -> str:
        """Write the cache back, and return why something may still be unwritten, or ""."""
        if _is_internal_map_open(self._devices, self._disks, dev) is False and not self._uses.has_dirty_pages(dev):
            return ""  # its last close has emptied its cache (blkdev_put_whole, block/bdev.c)
        emptied = self._is_cache_dropped(dev)  # first: our open then waits for a last close that is under way
        try:
            await ask_with_long_wait(
                self._disks, CACHES_WAIT, dev, partial(caches.flush_and_drop, self._disks, dev), keep_waiting
            )
        except OSError as error:  # also TimeoutError, which says nothing
            if paths.is_down(error) and self._disks.exists(dev):
                return "it is down, and has dirty pages" if self._uses.has_dirty_pages(dev) and not emptied else ""
            return (str(error) or "no answer") if self._disks.exists(dev) else ""
        self._uses.mark_clean(dev)
        return ""

    def _is_cache_dropped(self, dev: DevNum) -> bool:
        """Return True if a last close has dropped the whole cache.

        That includes what it could not write (kill_bdev, bdev.c).
        """
        known = self._devices.known.get(dev)
        is_path = known is not None and known.device.carrier  # multipath keeps it open
        return not is_path and self._disks.is_open(dev) is False

    async def _is_claimed(
        self, resource: ResourceId, dev: DevNum, held: Container[ResourceId], keep_waiting: KeepWaiting | None
    ) -> bool:
        probe = partial(is_claimed, self._devices, self._disks, dev)
        taken = await ask_with_long_wait(self._disks, CLAIM_WAIT, dev, probe, keep_waiting)
        if not taken or self._is_claimed_by_part(dev, resource, held):
            return False
        partitions = [
            part.dev for part in self._devices.catalogue.above(dev) if part.start and not part.name.startswith("dm-")
        ]
        return not await asyncio.to_thread(
            any, map(self._devices.uses.has_only_carriers, partitions)
        )  # volumes claim a partition

    def _is_claimed_by_part(self, dev: DevNum, resource: ResourceId, held: Container[ResourceId]) -> bool:
        """Return True if a busy part of the device explains its claim.

        A whole cannot be opened exclusively while a part of it is claimed; that part has a lease of its own.
        """
        return any(
            self._uses.is_busy(part.dev) and all(most_specific(held, r) not in (None, resource) for r in part.resources)
            for part in self._devices.catalogue.above(dev)
        )
