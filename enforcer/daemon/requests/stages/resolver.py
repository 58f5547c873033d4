# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that finds out which devices a request touches: the one that the gate named or whose path the caller gave,
the others of its filesystem, or those below a device-mapper table. It looks each time, because any of it may have
changed.
"""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial

from enforcer.daemon.base.newest_first import NewestFirst
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.guard.reloads import Reloads
from enforcer.daemon.devices.local_disks import LocalDisks
from enforcer.daemon.devices.path_watch import PathWatch
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.requests import hidden_memory
from enforcer.daemon.requests.carriers import Carriers, Carries
from enforcer.daemon.requests.mount_options import read_options
from enforcer.daemon.requests.request import GO_ON, Entry, Found, Request
from enforcer.kernel import abi
from enforcer.kernel.tables import Tables
from enforcer.model import request_clock
from enforcer.model.disks.resource import Device, DevNum, UseKind
from enforcer.model.disks.volumes import volume_name
from enforcer.model.intent import Verdict
from enforcer.storage import dmtable, parttable, sources
from enforcer.storage.disk_access import DiskAccess, Patience
from enforcer.storage.dmtable import DmTable
from enforcer.storage.filesystems.companions import Companions, companions
from enforcer.storage.identity import names
from enforcer.storage.identity.hardware import LOCAL
from enforcer.storage.pools.lvm_raid import is_raid
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import from_bytes
from enforcer.util.replace import replace

#: Longer than requests wait, as a rule: a path may be slow to fail. btrfs looks at every disk, and several btrfs may be
#: mounted at once.
SUPERBLOCKS = Patience(60.0, at_once=4, step="the superblock of {}")

#: A path may lead through the filesystem of a dead server. Who gives such a path is asked about again, once the kernel
#: itself has found the device.
PATHS = Patience(2.0, at_once=4)
TABLES = Patience(8.0, at_once=4)  # they name paths, too

LAST_STAGES_S = 3.0  # of the caller's time is kept for the stages that follow
_AGAIN_S = 0.25  # between two looks at a device that is slow to tell what it is
_Lower = list[tuple[bytes, DevNum | None]]  # the path by which a table names a device, if any, and its number


class Resolver:
    """Looks at devices through ``Devices``; its own reads wait in threads."""

    def __init__(self, devices: Devices, leases: Leases, tables: Tables, disks: DiskAccess, local: LocalDisks) -> None:
        self._local = local
        self._devices, self._leases, self._tables, self._disks = devices, leases, tables, disks
        self._carriers = Carriers(devices, leases, disks)
        self._looks, self._paths = NewestFirst(), PathWatch(disks)
        self.reloads = Reloads(devices, disks)

    async def find(self, request: Request) -> Verdict | None:
        """Write down what the request touches now. A device that cannot be resolved is a problem for the next stage."""
        if request.entry.op is abi.Op.FILE_IOCTL:
            request_clock.step(("its device-mapper table", None))
            try:
                request.found = await self._below_table(request)
            except dmtable.HiddenTable:
                return hidden_memory.left_to_kernel("the device-mapper table", self._disks.root)
        else:
            request.found = await self._device(request, request.found)
        if not request.found.others and (effect := self._devices.table.scratch.effect(request.found.dev)):
            request.found = replace(request.found, scratch=effect)
        return GO_ON

    def let_load(self, request: Request) -> None:
        """Prepare the guard's table for a request that is not refused, if that gives a map another table."""
        if request.found.reload is not None:
            loader = dmtable.Loader(request.entry.tid, request.entry.arg, proc=self._disks.root / "proc")
            self.reloads.begin(request.found.reload, loader.loading)

    async def await_path(self, request: Request) -> Verdict | None:
        """Let a caller wait for a path where its own I/O would wait. No thread waits for it, and nothing is open."""
        device = request.found.device
        uses = request.entry.op in (abi.Op.SB_MOUNT, abi.Op.SB_ALLOC, abi.Op.FILE_OPEN, abi.Op.POOL)
        uses = uses and abi.AskFlag.LEASED not in request.entry.flags
        if not uses or device is None or (device.attached_by == LOCAL and not device.below and not device.carrier):
            return GO_ON
        waited = over = False
        while await asyncio.to_thread(self._paths.queues, device.dev):
            if over:
                return GO_ON
            left_s = (request.deadline_ns - boot_ns()) / 1e9 - LAST_STAGES_S
            waited, over = True, not await self._paths.wait(device.dev, left_s)
        if waited or request.found.problem:  # the path may have come between the two looks
            request.forget_found()
            await self.find(request)
        return GO_ON

    async def _device(self, request: Request, found: Found) -> Found:
        """The device of a mount or an open, and the others of its set."""
        entry, dev = request.entry, request.entry.dev
        if dev is None and request.kind is UseKind.MOUNT and abi.AskFlag.SOURCE_CUT not in entry.flags:
            request_clock.step(("the lookup of its source path", None))
            dev = await self._behind(entry.tid, entry.source)
        if dev is None:
            needs = abi.AskFlag.REQUIRES_DEV in entry.flags
            # otherwise the superblock's own request and the guard stand behind this one
            return replace(found, problem="its block device could not be resolved" if needs else "")
        request_clock.step(("the identity of {}", dev))
        self._devices.new_maps.note_use(dev)
        async with self._looks.turn(last=self._paths.had_no_path(dev)):
            (device,) = await self._devices.scanner.find([dev])
        while device.late and request_clock.left_s() > _AGAIN_S:
            await asyncio.sleep(_AGAIN_S)  # no event tells, and no thread of this request waits
            (device,) = await self._devices.scanner.find([dev])
        found = replace(found, dev=dev, device=device, problem=device.problem)
        if request.kind is not UseKind.MOUNT or device.problem or device.error_table:
            return found
        try:
            beside = await self._disks.ask(SUPERBLOCKS, dev, partial(self._companions, entry, dev))
        except TimeoutError:
            return replace(found, problem=f"{device.name} did not answer in time")
        await self._local.before_mount(dev)
        found = replace(found, retired=beside.retired)
        return replace(found, problem=beside.problem, others=await self._devices.scanner.find(beside.devices))

    async def _behind(self, tid: int, path: bytes) -> DevNum | None:
        """The device that a path means to its caller, if that can be told in time.

        A dead server on the way costs a few threads, and delays nobody whose path lies on another filesystem.
        """
        try:
            return await asyncio.to_thread(self._disks.behind, tid, path)
        except BlockingIOError:
            place = await asyncio.to_thread(sources.filesystem, tid, path)
        try:
            with request_clock.own_limits():  # the request goes on without an answer
                return await self._disks.ask(PATHS, place, partial(sources.resolve, tid, path))
        except TimeoutError:
            return None

    def _companions(self, entry: Entry, dev: DevNum) -> Companions:
        """The other devices that the mount would open; read from the disk and from the options."""
        if abi.AskFlag.OPTIONS_CUT in entry.flags:
            return Companions((), "its mount options are too long to be read")
        options = read_options(entry, self._tables)
        if options is None:
            return Companions((), "its options name more devices than can be followed")
        return companions(
            dev,
            from_bytes(entry.fstype),
            options,
            resolve=lambda path: sources.resolve(entry.tid, path),
            all_devices=lambda: sorted(self._devices.known),
            disks=self._disks,
            parsed=entry.has_context,
        )

    async def _below_table(self, request: Request) -> Found:
        """The devices below a device-mapper table that is about to be loaded.

        The kernel opens them itself, so the table needs their leases. ``volume_tables.py`` makes an exception for
        the volumes of LVM.
        """
        entry = request.entry
        found = request.found
        try:
            read = partial(self._read_table, entry)
            table, named, mapped, lower = await self._disks.ask(TABLES, entry.mount_ns, read)
        except (TimeoutError, dmtable.HiddenTable):
            raise  # the daemon is late or may not look, and that is no reason to refuse a local volume
        except (dmtable.DmTableError, OSError) as error:
            return replace(found, problem=f"the device-mapper table could not be read: {error}")
        found = replace(found, reload=await self.reloads.asked(mapped))
        request.found = found  # at the deadline, the kernel may load the table before the rest is found
        if named is not None and named.dev is not None:
            self._devices.new_maps.discard(named.dev)
        kinds = {target.type for target in table.targets}
        found = replace(found, fstype=next(iter(kinds)) if len(kinds) == 1 else "dm", table=table, named=named)
        below: list[Device] = []
        for path, dev in lower:
            known = self._devices.known.get(dev) if dev is not None else None
            # A new disk may not have been read yet. An array may just have started, or a volume got another table.
            outdated = known is None or known.device.problem or known.is_unstarted_array or volume_name(known.device)
            if dev is not None and (outdated or dev in self._devices.classifier.withheld):
                request_clock.step(("the identity of {}", dev))
                await self._devices.scanner.find([dev])
                known = self._devices.known.get(dev)
            if known and known.device.lacks_disk and is_raid(named or table) and mapped and dev in mapped.below:
                continue  # LVM reloads a mirror with its lost leg to repair it. That leg is open, and keeps its leases
            if known is None or (known.device.problem and not known.device.resources):
                which = dev or from_bytes(path)
                why = f"{which}, below the table of {table.name or table.uuid}, could not be resolved"
                return replace(found, problem=why)
            below.append(known.device)
        if found.reload is not None:
            found = replace(found, reload=replace(found.reload, below=tuple(below)))
        if not below:
            return found
        carries = await self._carriers.judge(named or table, mapped, below)
        carrier = carries is Carries.YES
        strays = await self._strays(table, mapped, below[0]) if carrier and kinds == {"linear"} else ""
        return replace(
            found,
            dev=below[0].dev,
            device=below[0],
            source=", ".join(device.name for device in below),
            others=tuple(below[1:]),
            problem=next((device.problem for device in below if device.problem), ""),
            carrier=carrier and not strays,
            strays=strays,
            no_use=carries is Carries.UNDER_LEASE,
            paths=tuple((path, dev) for path, dev in lower if path and dev),
        )

    def _read_table(self, entry: Entry) -> tuple[DmTable, DmTable | None, Device | None, _Lower]:
        """The table, the same with the names of its map, that map, and what is below. Raises DmTableError, OSError."""
        table, named = dmtable.read_table(entry.tid, entry.arg), None
        with contextlib.suppress(OSError):  # no such map: the kernel refuses the load itself
            named = dmtable.named(self._disks, table)
        lower = [
            (each.path, each.dev or (sources.resolve(entry.tid, each.path) if each.path else None))
            for each in dmtable.lower_devices(table)
        ]
        return table, named, self._devices.scanner.map_of(named or table), lower

    async def _strays(self, table: dmtable.DmTable, piece: Device | None, disk: Device) -> str:
        """Why a piece of a multipath map would lie elsewhere than the partition table has it, or "".

        It does not matter whether the piece is in use now. The kernel may put the table to use much later, and nobody
        is asked then. Before its first table sysfs does not know the piece, and whoever opens it later is judged. That
        is not so if the lease of the piece that had this number before is still here.
        """
        name = piece.name if piece is not None else table.name or table.uuid
        try:
            here = await asyncio.to_thread(parttable.in_kernel, self._disks, piece.dev) if piece is not None else None
            number = here[0] if here is not None else await asyncio.to_thread(self._piece_number, table)
        except (OSError, EnforcerError) as error:
            return f"cannot determine where {name} lies: {error}"
        if here is None and not self._leases.holds_part(disk, number):
            return ""
        place = dmtable.place(table.targets) or (0, 0)
        return await self._leases.partitions.misfit(disk, f"{name} would not be", (number, *place))

    def _piece_number(self, table: dmtable.DmTable) -> int:
        """The number of its partition. Raises EnforcerError, and OSError if there is no such map."""
        part = names.kpartx_part(dmtable.uuid_of(self._disks, table))
        if part is None:
            raise EnforcerError("its uuid names no partition")
        return part[0]
