# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that finds the devices which a request touches.

These are the device that the gate named or whose path the caller gave, the others of its filesystem, or those below a
device-mapper table. They are resolved each time, because any of that may have changed.
"""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial

from enforcer.daemon.base.newest_first import NewestFirstLock
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.guard.reloads import TableReloads
from enforcer.daemon.devices.local_disks import LocalDisks
from enforcer.daemon.devices.path_watch import PathWatch
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.requests import hidden_memory
from enforcer.daemon.requests.carriers import CarrierCheck, CarrierStatus
from enforcer.daemon.requests.mount_options import read_options
from enforcer.daemon.requests.request import GO_ON, AskEntry, Request, ResolvedDevices
from enforcer.kernel import abi
from enforcer.kernel.tables import Tables
from enforcer.model import request_clock
from enforcer.model.disks.resource import Device, DevNum, UseKind
from enforcer.model.disks.volumes import volume_name
from enforcer.model.intent import Verdict
from enforcer.storage import dmtable, parttable, sources
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.dmtable import DmTable
from enforcer.storage.filesystems.companions import Companions, find_companions
from enforcer.storage.identity import names
from enforcer.storage.identity.hardware import LOCAL
from enforcer.storage.pools.lvm_raid import is_raid
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import from_bytes
from enforcer.util.replace import replace

#: Longer than requests wait, as a rule: a path may be slow to fail. btrfs scans every disk, and several btrfs may be
#: mounted at once.
SUPERBLOCKS = WaitPolicy(60.0, max_threads=4, step="the superblock of {}")

#: A path may lead through the filesystem of a dead server. Who gives such a path is asked about again, once the kernel
#: itself has found the device.
PATHS = WaitPolicy(2.0, max_threads=4)
TABLES = WaitPolicy(8.0, max_threads=4)  # they name paths, too

LAST_STAGES_S = 3.0  # of the caller's time is kept for the stages that follow
_RETRY_S = 0.25  # between two scans of a device that is slow to identify itself
_LowerDevices = list[tuple[bytes, DevNum | None]]  # the path by which a table names a device, if any, and its number


class DeviceResolver:
    """Resolves the devices of a request through ``Devices``. Its own reads wait in threads."""

    def __init__(self, devices: Devices, leases: Leases, tables: Tables, disks: DiskAccess, local: LocalDisks) -> None:
        self._local = local
        self._devices, self._leases, self._tables, self._disks = devices, leases, tables, disks
        self._carriers = CarrierCheck(devices, leases, disks)
        self._sysfs_lock, self._paths = NewestFirstLock(), PathWatch(disks)
        self.reloads = TableReloads(devices, disks)

    async def resolve(self, request: Request) -> Verdict | None:
        """Record in the request the devices that it touches now.

        A device that cannot be resolved is a problem for the next stage.
        """
        if request.entry.op is abi.Op.FILE_IOCTL:
            request_clock.step(("its device-mapper table", None))
            try:
                request.resolved = await self._resolve_table(request)
            except dmtable.HiddenTable:
                return hidden_memory.left_to_kernel("the device-mapper table", self._disks.root)
        else:
            request.resolved = await self._resolve_device(request, request.resolved)
        if not request.resolved.others and (effect := self._devices.table.scratch.effect(request.resolved.dev)):
            request.resolved = replace(request.resolved, scratch=effect)
        return GO_ON

    def prepare_table_load(self, request: Request) -> None:
        """Prepare the guard's table for a request that is not refused, if that gives a map another table."""
        if request.resolved.reload is not None:
            loader = dmtable.TableLoader(request.entry.tid, request.entry.arg, proc=self._disks.root / "proc")
            self.reloads.start(request.resolved.reload, loader.is_loading)

    async def await_path(self, request: Request) -> Verdict | None:
        """Let a caller wait for a path where its own I/O would wait. No thread waits for it, and nothing is open."""
        device = request.resolved.device
        uses = request.entry.op in (abi.Op.SB_MOUNT, abi.Op.SB_ALLOC, abi.Op.FILE_OPEN, abi.Op.POOL)
        uses = uses and abi.AskFlag.LEASED not in request.entry.flags
        if not uses or device is None or (device.attached_by == LOCAL and not device.below and not device.carrier):
            return GO_ON
        waited = timed_out = False
        while await asyncio.to_thread(self._paths.is_queueing, device.dev):
            if timed_out:
                return GO_ON
            left_s = (request.deadline_ns - boot_ns()) / 1e9 - LAST_STAGES_S
            waited, timed_out = True, not await self._paths.wait(device.dev, left_s)
        if waited or request.resolved.problem:  # the path may have come between the two checks
            request.reset_resolved()
            await self.resolve(request)
        return GO_ON

    async def _resolve_device(self, request: Request, resolved: ResolvedDevices) -> ResolvedDevices:
        """Resolve the device of a mount or an open, and the others of its set."""
        entry, dev = request.entry, request.entry.dev
        if dev is None and request.kind is UseKind.MOUNT and abi.AskFlag.SOURCE_CUT not in entry.flags:
            request_clock.step(("the lookup of its source path", None))
            dev = await self._resolve_path(entry.tid, entry.source)
        if dev is None:
            needs = abi.AskFlag.REQUIRES_DEV in entry.flags
            # otherwise the superblock's own request and the guard stand behind this one
            return replace(resolved, problem="its block device could not be resolved" if needs else "")
        request_clock.step(("the identity of {}", dev))
        self._devices.new_maps.record_use(dev)
        async with self._sysfs_lock.lock(last=self._paths.had_no_path(dev)):
            (device,) = await self._devices.scanner.scan_for_use([dev])
        while device.late and request_clock.remaining_s() > _RETRY_S:
            await asyncio.sleep(_RETRY_S)  # no event reports it, and no thread of this request waits
            (device,) = await self._devices.scanner.scan_for_use([dev])
        resolved = replace(resolved, dev=dev, device=device, problem=device.problem)
        if request.kind is not UseKind.MOUNT or device.problem or device.error_table:
            return resolved
        try:
            beside = await self._disks.ask(SUPERBLOCKS, dev, partial(self._companions, entry, dev))
        except TimeoutError:
            return replace(resolved, problem=f"{device.name} did not answer in time")
        await self._local.before_mount(dev)
        resolved = replace(resolved, retired=beside.retired)
        return replace(
            resolved, problem=beside.problem, others=await self._devices.scanner.scan_for_use(beside.devices)
        )

    async def _resolve_path(self, tid: int, path: bytes) -> DevNum | None:
        """Return the device that a path means to its caller, if that can be found in time.

        A dead server on the way costs a few threads, and delays nobody whose path lies on another filesystem.
        """
        try:
            return await asyncio.to_thread(self._disks.resolve_path, tid, path)
        except BlockingIOError:
            place = await asyncio.to_thread(sources.filesystem_containing, tid, path)
        try:
            with request_clock.own_timeouts():  # the request goes on without an answer
                return await self._disks.ask(PATHS, place, partial(sources.resolve, tid, path))
        except TimeoutError:
            return None

    def _companions(self, entry: AskEntry, dev: DevNum) -> Companions:
        """Read from the disk and the options which other devices the mount would open."""
        if abi.AskFlag.OPTIONS_CUT in entry.flags:
            return Companions((), "its mount options are too long to be read")
        options = read_options(entry, self._tables)
        if options is None:
            return Companions((), "its options name more devices than can be followed")
        return find_companions(
            dev,
            from_bytes(entry.fstype),
            options,
            resolve=lambda path: sources.resolve(entry.tid, path),
            all_devices=lambda: sorted(self._devices.known),
            disks=self._disks,
            parsed=entry.has_context,
        )

    async def _resolve_table(self, request: Request) -> ResolvedDevices:
        """Resolve the devices below a device-mapper table that is about to be loaded.

        The kernel opens them itself, so the table needs their leases. ``volume_tables.py`` makes an exception for the
        volumes of LVM.
        """
        entry = request.entry
        resolved = request.resolved
        try:
            read = partial(self._read_table, entry)
            table, named, mapped, lower = await self._disks.ask(TABLES, entry.mount_ns, read)
        except (TimeoutError, dmtable.HiddenTable):
            raise  # the daemon is late or may not read the table, and that is no reason to refuse a local volume
        except (dmtable.DmTableError, OSError) as error:
            return replace(resolved, problem=f"the device-mapper table could not be read: {error}")
        resolved = replace(resolved, reload=await self.reloads.describe_reload(mapped))
        request.resolved = resolved  # at the deadline, the kernel may load the table before the rest is found
        if named is not None and named.dev is not None:
            self._devices.new_maps.discard(named.dev)
        kinds = {target.type for target in table.targets}
        resolved = replace(
            resolved, fstype=next(iter(kinds)) if len(kinds) == 1 else "dm", table=table, named_table=named
        )
        below: list[Device] = []
        for path, dev in lower:
            known = self._devices.known.get(dev) if dev is not None else None
            # A new disk may not have been read yet. An array may just have started, or a volume got another table.
            outdated = known is None or known.device.problem or known.is_unstarted_array or volume_name(known.device)
            if dev is not None and (outdated or dev in self._devices.classifier.withheld):
                request_clock.step(("the identity of {}", dev))
                await self._devices.scanner.scan_for_use([dev])
                known = self._devices.known.get(dev)
            if known and known.device.lacks_disk and is_raid(named or table) and mapped and dev in mapped.below:
                continue  # LVM reloads a mirror with its lost leg to repair it. That leg is open, and keeps its leases
            if known is None or (known.device.problem and not known.device.resources):
                which = dev or from_bytes(path)
                reason = f"{which}, below the table of {table.name or table.uuid}, could not be resolved"
                return replace(resolved, problem=reason)
            below.append(known.device)
        if resolved.reload is not None:
            resolved = replace(resolved, reload=replace(resolved.reload, below=tuple(below)))
        if not below:
            return resolved
        status = await self._carriers.judge(named or table, mapped, below)
        carrier = status is CarrierStatus.YES
        misplaced_reason = (
            await self._misplaced_reason(table, mapped, below[0]) if carrier and kinds == {"linear"} else ""
        )
        return replace(
            resolved,
            dev=below[0].dev,
            device=below[0],
            source=", ".join(device.name for device in below),
            others=tuple(below[1:]),
            problem=next((device.problem for device in below if device.problem), ""),
            carrier=carrier and not misplaced_reason,
            misplaced_reason=misplaced_reason,
            no_use=status is CarrierStatus.UNDER_LEASE,
            paths=tuple((path, dev) for path, dev in lower if path and dev),
        )

    def _read_table(self, entry: AskEntry) -> tuple[DmTable, DmTable | None, Device | None, _LowerDevices]:
        """Return the table, the same with the names of its map, that map, and the devices below.

        Raises DmTableError, OSError.
        """
        table, named = dmtable.read_table(entry.tid, entry.arg), None
        with contextlib.suppress(OSError):  # no such map: the kernel refuses the load itself
            named = dmtable.with_map_identity(self._disks, table)
        lower = [
            (each.path, each.dev or (sources.resolve(entry.tid, each.path) if each.path else None))
            for each in dmtable.lower_devices(table)
        ]
        return table, named, self._devices.scanner.map_of(named or table), lower

    async def _misplaced_reason(self, table: dmtable.DmTable, piece: Device | None, disk: Device) -> str:
        """Return why a piece of a multipath map would lie elsewhere than the partition table says, or "".

        It does not matter whether the piece is in use now. The kernel may put the table to use much later, and nobody
        is asked then. Before its first table sysfs does not know the piece, and whoever opens it later is judged. That
        is not so if the lease of the piece that had this number before is still here.
        """
        name = piece.name if piece is not None else table.name or table.uuid
        try:
            here = (
                await asyncio.to_thread(parttable.read_kernel_partition, self._disks, piece.dev)
                if piece is not None
                else None
            )
            number = here[0] if here is not None else await asyncio.to_thread(self._piece_number, table)
        except (OSError, EnforcerError) as error:
            return f"cannot determine where {name} lies: {error}"
        if here is None and not self._leases.holds_partition(disk, number):
            return ""
        place = dmtable.linear_range(table.targets) or (0, 0)
        return await self._leases.partitions.describe_mismatch(disk, f"{name} would not be", (number, *place))

    def _piece_number(self, table: dmtable.DmTable) -> int:
        """Return the partition number of a piece.

        Raises EnforcerError, and OSError if there is no such map.
        """
        part = names.kpartx_part(dmtable.uuid_of(self._disks, table))
        if part is None:
            raise EnforcerError("its uuid names no partition")
        return part[0]
