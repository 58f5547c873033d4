# SPDX-License-Identifier: GPL-2.0-or-later
"""Read the current state of a volume group from its disks.

The newest copy of the metadata counts, on whichever disk it is: a disk may have none, and a command may have died
between two disks. So it is remembered which device is which physical volume. What they hold is read each time.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache, partial

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.request_clock import own_timeouts
from enforcer.storage.commands.transient_errors import retry_until_ready
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.lvm import label, metadata
from enforcer.storage.lvm.metadata import BadMetadata, VolumeGroupMetadata
from enforcer.storage.marks.marks import DamagedMark, Read, cached_head_reader
from enforcer.storage.paths import open_live
from enforcer.util.clock import boot_ns

METADATA_WAIT = WaitPolicy(6.0, max_threads=2, step="the LVM metadata on {}")
MAX_BYTES = 16 << 20  # of one text; 500 volumes take 170 kB
SEARCH_AGAIN_NS = 30_000_000_000  # for a disk that is missing
MAX_PARALLEL_READS = 4  # disks that a search reads, not counting those that are slow
SLOW_S = 0.05
_parse = lru_cache(maxsize=4)(metadata.parse)  # all disks of a group have the same text


@dataclass(frozen=True, slots=True)
class GroupSnapshot:
    """A snapshot of a group."""

    # The committed one, then the next one if a command is at work; none without a group.
    states: tuple[VolumeGroupMetadata, ...]
    disks: Mapping[DevNum, str]  # those that this node has -> UUID, "" without a label

    @property
    def complete(self) -> bool:
        """True if there is a group, and each of its disks was read."""
        return bool(self.states) and self.states[0].disks <= set(self.disks.values())


@dataclass(frozen=True, slots=True)
class _PhysicalVolume:
    uuid: str
    texts: Mapping[label.MetadataSlot, VolumeGroupMetadata]
    committed: tuple[VolumeGroupMetadata, ...] = ()


class _BadAreas(BadMetadata):
    """A disk has a good label, and no good copy of the metadata."""

    def __init__(self, problem: str, uuid: str) -> None:
        super().__init__(problem)
        self.uuid = uuid


class GroupReader:
    """Reads volume groups, in threads.

    A disk that is asked for and cannot be read raises OSError or BadMetadata.
    """

    def __init__(
        self,
        devices: Catalogue,
        disks: DiskAccess,
        are_copies: Callable[[Collection[ResourceId]], bool],
    ) -> None:
        """Set up the reader. ``are_copies`` returns True if a rule calls the LUNs of some resources copies."""
        self._devices, self._disks = devices, disks
        self.are_copies = are_copies
        self._last: dict[DevNum, _PhysicalVolume] = {}
        self._searched: dict[frozenset[str], int] = {}  # UUIDs that were not found -> boot clock
        self._duplicated: dict[frozenset[str], int] = {}  # the same for those that were found twice
        self._places: dict[str, set[ResourceId]] = {}  # by UUID, also of disks that are gone

    async def read_group(
        self, asked: Collection[DevNum], starts: Mapping[DevNum, bytes] | None = None, *, label_is_enough: bool = False
    ) -> GroupSnapshot:
        """Read the group of these disks.

        With ``label_is_enough``, the other disks supply the metadata for one whose own is damaged. ``starts`` has the
        first bytes of the disks that were just read.
        """
        read = dict[DevNum, _PhysicalVolume]()
        for dev in asked:
            try:
                read[dev] = await retry_until_ready(partial(self._read, dev, (starts or {}).get(dev, b"")))
            except _BadAreas as bad:
                if not label_is_enough:
                    raise
                read[dev] = _PhysicalVolume(bad.uuid, {})
        own = {disk.uuid for disk in read.values()} - {""}
        for last in (False, True):
            wanted = self._members(own, read.values()) or self._members(own, self._last.values())
            await self._read_others(wanted, read)
            wanted = self._members(own, read.values())
            missing = frozenset(wanted - {disk.uuid for disk in read.values()} if wanted else own)
            if not missing or last or boot_ns() < self._searched.get(missing, 0):
                break
            await self.search()
        if missing and last:
            self._searched[missing] = boot_ns() + SEARCH_AGAIN_NS
        newest = _newest_group(own, read.values())
        if newest is None:
            return GroupSnapshot((), {dev: read[dev].uuid for dev in asked})
        uncommitted = {
            g for d in read.values() for g in d.texts.values() if g.uuid == newest.uuid and g.seqno > newest.seqno
        }
        return GroupSnapshot(
            (newest, *uncommitted), {dev: d.uuid for dev, d in read.items() if dev in asked or d.uuid in wanted}
        )

    async def find_by_uuid(self, uuid: str, beside: DevNum) -> GroupSnapshot | None:
        """Find a group that has left this disk. A copy is not taken for its origin."""
        for last in (False, True):
            for dev, disk in self._preferred_devices(self._last):
                if any(g.uuid == uuid for g in disk.committed) and self._is_copy(dev) is self._is_copy(beside):
                    with contextlib.suppress(OSError, BadMetadata):
                        if (snapshot := await self.read_group([dev])).states and snapshot.states[0].uuid == uuid:
                            return snapshot
            if last or boot_ns() < self._searched.get(frozenset({uuid}), 0):
                break
            await self.search()
            self._searched[frozenset({uuid})] = boot_ns() + SEARCH_AGAIN_NS
        return None

    async def are_unique(self, disks: Mapping[DevNum, str]) -> bool:
        """Return True if no other LUN has the UUID of one of these disks, except declared copies."""
        uuids = frozenset(disks.values())
        if boot_ns() >= self._duplicated.get(uuids, 0):
            await self.search()
            if not any(self._has_twin(dev, uuid) for dev, uuid in disks.items()):
                return True
            self._duplicated[uuids] = boot_ns() + SEARCH_AGAIN_NS
        return False

    def _has_twin(self, dev: DevNum, uuid: str) -> bool:
        known = self._devices.known
        same = (twin for twin, disk in self._last.items() if disk.uuid == uuid and twin in known)
        alike = {known[twin].device.resources for twin in same if self._is_copy(twin) is self._is_copy(dev)}
        return len(alike) > 1

    async def find_by_name(self, name: str) -> GroupSnapshot | None:
        """Find the group with this name. All disks are read for that."""
        await self.search()
        for dev, disk in list(self._last.items()):
            if any(group.name == name for group in disk.committed):
                return await self.read_group([dev])
        return None

    def names(self) -> list[str]:
        """List the names of all groups that were seen."""
        return sorted({group.name for disk in self._last.values() for group in disk.committed})

    def places(self, uuid: str) -> frozenset[ResourceId]:
        """Return the resources where this daemon has ever seen a physical volume."""
        return frozenset(self._places.get(uuid, ()))

    async def label_at(self, place: ResourceId) -> str | None:
        """The UUID that a disk has now, "" if it is no physical volume, None if this node cannot read it."""
        for dev in self._devices.overlapping(place):
            device = self._devices.known[dev].device
            if place in (*device.resources, *device.former) and self._may_be_labelled(device):
                try:
                    return (await self._read(dev)).uuid
                except (OSError, BadMetadata):
                    break
        return None

    async def search(self) -> None:
        """Read the label of every disk. One that does not answer is left out."""
        left = [dev for dev, known in self._devices.known.items() if self._may_be_labelled(known.device)]
        self._last = {dev: self._last[dev] for dev in left if dev in self._last}

        async def read(dev: DevNum) -> None:
            with contextlib.suppress(OSError, BadMetadata):
                await self._read(dev)

        async def start_reads(reads: asyncio.TaskGroup) -> None:
            while left:
                await asyncio.wait({reads.create_task(read(left.pop()))}, timeout=SLOW_S)

        async with asyncio.TaskGroup() as reads:
            for _ in range(MAX_PARALLEL_READS):
                reads.create_task(start_reads(reads))

    def _may_be_labelled(self, device: Device) -> bool:
        """Return True if a label is to be read from this device. A LUN with a multipath map is read through that."""
        if device.start is None or not device.size_bytes or device.problem:
            return False
        return bool(device.below) or not self._is_path(device.dev)

    def _is_path(self, dev: DevNum) -> bool:
        return any(upper.carrier for upper in self._devices.above(dev))

    def _preferred_devices(self, disks: Mapping[DevNum, _PhysicalVolume]) -> list[tuple[DevNum, _PhysicalVolume]]:
        """List these disks, unless a multipath map has taken them since. Partitions of paths are last."""
        known = self._devices.known
        found = [(known[dev].device, disk) for dev, disk in disks.items() if dev in known]
        found.sort(key=lambda each: not each[0].carrier and any(map(self._is_path, each[0].below[:1])))
        return [(device.dev, disk) for device, disk in found if not self._is_path(device.dev)]

    def _members(self, own: Collection[str], read: Iterable[_PhysicalVolume]) -> frozenset[str]:
        newest = _newest_group(own, read)
        return newest.disks if newest else frozenset()

    async def _read_others(self, wanted: frozenset[str], read: dict[DevNum, _PhysicalVolume]) -> None:
        """Read the other disks of a group into ``read``.

        A snapshot of a LUN has the same UUID. The disk that has volumes on it here is the one that LVM uses.

        Otherwise a copy belongs to copies, and an origin to origins.
        """
        on_copy = any(map(self._is_copy, read))
        left = set(wanted - {disk.uuid for disk in read.values()})
        found = [
            dev
            for dev, _ in self._preferred_devices({dev: disk for dev, disk in self._last.items() if disk.uuid in left})
        ]
        for dev in sorted(found, key=lambda dev: (not self._devices.above(dev), self._is_copy(dev) is not on_copy)):
            if dev in self._last and self._last[dev].uuid in left:
                with contextlib.suppress(OSError, BadMetadata), own_timeouts():  # the request goes on without that disk
                    read[dev] = await self._read(dev)
                    left.discard(read[dev].uuid)

    def _is_copy(self, dev: DevNum) -> bool:
        known = self._devices.known.get(dev)
        return known is not None and self.are_copies(known.device.resources)

    async def _read(self, dev: DevNum, start: bytes = b"") -> _PhysicalVolume:
        try:
            found = await self._disks.ask(
                METADATA_WAIT, dev, partial(self._read_blocking, dev, self._last.get(dev), start)
            )
        except TimeoutError:
            self._last.pop(dev, None)
            raise TimeoutError(f"{dev} did not answer in time") from None
        self._last[dev] = found
        if found.uuid and (known := self._devices.known.get(dev)):
            self._places.setdefault(found.uuid, set()).update(known.device.resources)
        return found

    def _read_blocking(self, dev: DevNum, before: _PhysicalVolume | None, start: bytes) -> _PhysicalVolume:
        with open_live(self._disks, dev, os.O_RDONLY | os.O_DIRECT) as disk:
            with contextlib.suppress(BadMetadata):  # another node may just be writing
                return _read_physical_volume(cached_head_reader(start, disk.read), before)
            return _read_physical_volume(disk.read, before)


def _newest_group(own: Collection[str], read: Iterable[_PhysicalVolume]) -> VolumeGroupMetadata | None:
    """Return the newest committed state of the group that has one of these disks."""
    groups = [group for disk in read for group in disk.committed]
    uuid = next((group.uuid for group in groups if not group.disks.isdisjoint(own)), None)
    return max((group for group in groups if group.uuid == uuid), key=lambda group: group.seqno, default=None)


def _read_physical_volume(read: Read, before: _PhysicalVolume | None) -> _PhysicalVolume:
    """Read the label and metadata of a disk. One good area is enough. Raises BadMetadata, OSError."""
    head = read(0, label.HEAD_BYTES)
    uuid, texts, committed, problem = (
        label.volume_uuid(head),
        dict[label.MetadataSlot, VolumeGroupMetadata](),
        list[VolumeGroupMetadata](),
        "",
    )
    known = before.texts if before is not None and before.uuid == uuid else {}
    try:
        areas = label.metadata_areas(head) or []
    except DamagedMark:
        raise BadMetadata("its label is damaged") from None
    for area in areas:
        try:
            for number, slot in enumerate(label.read_slots(*area, read)):
                texts[slot] = known.get(slot) or _read_metadata(slot, read)
                committed += [texts[slot]] if number == 0 else []
        except (DamagedMark, BadMetadata) as error:
            problem = str(error)
    if problem and not committed:
        raise _BadAreas(problem, uuid)
    return _PhysicalVolume(uuid, texts, tuple(committed))


def _read_metadata(slot: label.MetadataSlot, read: Read) -> VolumeGroupMetadata:
    if slot.length > MAX_BYTES:
        raise BadMetadata(f"the text of its group is longer than {MAX_BYTES >> 20} MiB")
    text = slot.read_text(read, MAX_BYTES)
    if label.crc(text) != slot.checksum:
        raise BadMetadata("the text of its group has a wrong checksum")
    return _parse(text)
