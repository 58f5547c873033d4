# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds maps that are older than their group.

A map keeps its table when another node removes, shrinks or moves the volume. Its sectors may soon belong to another
volume, and a write through the map would destroy that.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import operator
from collections.abc import Callable, Container, Hashable, Iterable, Mapping
from functools import partial
from shlex import quote
from typing import NamedTuple

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.checks.grant_reads import GrantReads
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.guard.volume_loads import VolumeTable
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.lvm.comparison import fits, is_behind
from enforcer.daemon.lvm.groups import GroupReader, GroupSnapshot
from enforcer.daemon.usage.counts import UseCounts
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.disks.volumes import has_volume_extents, map_name
from enforcer.model.lease import Denied, LeaseStatus
from enforcer.storage import parttable
from enforcer.storage.identity import names
from enforcer.storage.identity.stack import read_layer
from enforcer.storage.lvm import tables
from enforcer.storage.lvm.maps import VolumeMaps, targets_on_disks
from enforcer.storage.lvm.metadata import Volume
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
EVERY_S = 5.0
COMMAND_NS = 2_000_000_000  # for so long, the activations of one command share one read of the group
MARK = "lvm-metadata"  # as the veto in the audit log


class StaleMap(NamedTuple):
    """A map that should get another table, with the snapshot of its group that shows this."""

    table: VolumeTable
    snapshot: GroupSnapshot


class _MapComparison(NamedTuple):
    """The maps on some disks, and what they were compared with."""

    snapshot: GroupSnapshot
    old: dict[DevNum, str]
    behind: dict[DevNum, StaleMap]


class OldMaps:
    """Compares maps with their groups before each use, and every few seconds for reports.

    ``names`` has the GROUP/VOLUME of the maps that were old at the last of those.
    """

    def __init__(
        self,
        devices: Catalogue,
        maps: VolumeMaps,
        groups: GroupReader,
        uses: UseCounts,
        notice: Callable[[str, str], None],
        on_groups: Callable[[Iterable[GroupSnapshot]], None],
    ) -> None:
        """Set up the comparison. ``on_groups`` gets the groups that a periodic comparison has read."""
        self._on_groups = on_groups
        self._devices, self._maps, self._groups, self._uses, self._notice = devices, maps, groups, uses, notice
        self._tables: dict[DevNum, tuple[Device | None, VolumeTable | None]] = {}  # and at which scan it was so
        self._known: tuple[KnownDevice, ...] | None = None  # the devices, when all tables were last read
        self._tables_by_disks: dict[tuple[DevNum, ...], dict[DevNum, VolumeTable]] = {}  # the tables, by their disks
        self._compared: dict[tuple[DevNum, ...], _MapComparison] = {}
        self._reported, self._lock = set[str](), asyncio.Lock()
        # For whom a group was read last, and when.
        self._last: tuple[Hashable, int, GroupSnapshot] = None, 0, GroupSnapshot((), {})
        self.names = frozenset[str]()
        self.on_stale_maps: Callable[[Mapping[DevNum, StaleMap]], None] = lambda _: None

    async def check_use(
        self, devices: Iterable[Device], reads: GrantReads, exact: Container[DevNum] = ()
    ) -> Denied | None:
        """Return a denial if one of these devices, or a volume below them, must not be written to.

        The maps in ``exact`` must not even be behind their group, as that of a volume is which has grown.
        """
        known = self._devices.known
        for dev in dict.fromkeys(dev for device in devices for dev in (device.dev, *device.below)):
            if dev in known and not has_volume_extents(known[dev].device):
                continue
            found = known[dev].scanned if dev in known else None
            try:
                table = await asyncio.to_thread(self._read_table, dev)
            except (OSError, EnforcerError) as error:
                return Denied(LeaseStatus.UNKNOWN, f"the table of {dev} cannot be read: {error}", remedy="try again")
            self._tables[dev] = found, table  # only for the regular check: each use reads the table again
            if table is not None and (denied := await self.check_table(table, reads=reads, exact=dev in exact)):
                return denied
        return None

    async def check_table(
        self, table: VolumeTable, command: Hashable = None, *, reads: GrantReads | None = None, exact: bool = False
    ) -> Denied | None:
        """Return a denial if the table does not match its group.

        ``command`` names who activates the volume. That takes no lease, and the first use compares again. So the group
        as it was read for the same command is enough to permit it, and so is a read after the same grant for a use. A
        refusal always goes by the disks.
        """
        read_for, read_ns, seen = self._last
        if command is not None and command == read_for and boot_ns() - read_ns < COMMAND_NS and fits(table, seen):
            return None
        try:
            if reads is not None:
                seen = await reads.read_once(table.disks, partial(self._groups.read_group, table.disks, reads.starts))
                if _is_current(table, seen, exact=exact):
                    return None
            seen = await self._groups.read_group(table.disks)
            self._last = command, boot_ns(), seen
        except (OSError, EnforcerError) as error:
            reason = f"the map of {table.name} cannot be compared with its group: {error}"
            remedy = "vgck; see the kernel's log for its disks"
            return Denied(LeaseStatus.UNKNOWN, reason, remedy=remedy, veto=MARK, unread=True)
        if _is_current(table, seen, exact=exact):
            return None
        group = seen.states[0] if seen.states and seen.states[0].uuid == table.uuid.vg else None
        volume = group.by_uuid.get(table.uuid.lv) if group else None
        remedy = f"dmsetup remove {quote(table.map_name)}"
        if group and volume and not tables.became_part(table.volume, table.uuid, group):
            updates = self._partition_updates(seen, group.tied_to([volume]))
            remedy = "; ".join([*updates, f"lvchange --refresh {group.name}/{volume.name}"])
        return Denied(LeaseStatus.UNKNOWN, f"the map of {table.name} is older than its group", remedy=remedy, veto=MARK)

    def _partition_updates(self, seen: GroupSnapshot, volumes: Iterable[Volume]) -> list[str]:
        """List the commands for partitions that have grown elsewhere. No map can reach beyond their old ends here."""
        ends = [(uuid, at + s.length // s.stripes) for each in volumes for s in each.segments for uuid, at in s.areas]
        known = self._devices.known
        commands = []
        for part in (known[dev].device for dev in seen.disks if dev in known):
            is_short = any(uuid == seen.disks[part.dev] and end * 512 > part.size_bytes for uuid, end in ends)
            if is_short and part.start and part.below and part.below[0] in known:
                commands.append(parttable.update_command(known[part.below[0]].device, map_name(part)))
        return list(dict.fromkeys(commands))

    async def run(self) -> None:
        """Compare all maps periodically, forever."""
        while True:
            await asyncio.sleep(EVERY_S)
            try:
                await self.compare_all()
            except Exception:
                log.exception("comparing maps with their groups failed; retrying")

    async def compare_all(self) -> None:
        """Compare all guarded maps.

        Report an old one that is in use, because only the lease protects its data now.
        """
        async with self._lock:
            await self._compare_all()

    async def _compare_all(self) -> None:
        await self._refresh_tables()
        seen, old, used = dict[DevNum, GroupSnapshot](), set[str](), set[str]()
        behind = dict[DevNum, StaleMap]()
        async for disks in in_batches(self._tables_by_disks):
            if not seen.keys() >= set(disks):
                try:
                    # Each time, because another node may have changed the group.
                    now = await self._groups.read_group(disks)
                except (OSError, EnforcerError):
                    now = GroupSnapshot((), {})
                seen.update(dict.fromkeys((*disks, *now.disks), now))
            if (now := seen[disks[0]]).disks:
                _, found, stale = await self._compare(disks, now)
                behind.update(stale)
                old.update(found.values())
                used.update([found[dev] async for dev in in_batches(found) if self._uses.permitted_count(dev)])
        self._on_groups(seen.values())
        self.on_stale_maps(behind)
        used &= self.names  # for a moment it is so while LVM changes a volume here
        for name in sorted(used - self._reported):
            remedy = f"vgcfgrestore --file FILE {name.partition('/')[0]}, or copy its data before the use ends"
            message = f"{name} is in use here, and its group has lost it: {remedy}"
            log.critical("%s", message)
            self._notice("alarm", message)
        self.names, self._reported = frozenset(old), used

    async def _compare(self, disks: tuple[DevNum, ...], seen: GroupSnapshot) -> _MapComparison:
        """Compare the maps on these disks again, if one of them or the group has changed."""
        if disks not in self._compared or self._compared[disks].snapshot != seen:
            found = _MapComparison(seen, {}, {})
            async for dev, table in in_batches(self._tables_by_disks[disks].items()):
                if not (fitting := fits(table, seen)):
                    found.old[dev] = table.name
                if not fitting or is_behind(table, seen):
                    found.behind[dev] = StaleMap(table, seen)
            self._compared[disks] = found
        return self._compared[disks]

    async def _refresh_tables(self) -> None:
        """Read the table of each map that was rescanned meanwhile. Every uevent of a map causes a rescan."""
        known = tuple(self._devices.known.values())
        if self._known is not None and len(known) == len(self._known) and all(map(operator.is_, known, self._known)):
            return
        watched = (k for k in known if k.guarding.guarded or k.device.error_table)
        found = {k.device.dev: k.scanned for k in watched if has_volume_extents(k.device)}
        self._tables = await asyncio.to_thread(self._read_tables, found) if found else {}
        self._known = known if len(self._tables) == len(found) else None  # what could not be read is tried again
        self._tables_by_disks, self._compared = {}, {}
        for dev, (_, table) in self._tables.items():
            if table is not None:
                self._tables_by_disks.setdefault(table.disks, {})[dev] = table

    def _read_tables(
        self, found: dict[DevNum, Device | None]
    ) -> dict[DevNum, tuple[Device | None, VolumeTable | None]]:
        read = {dev: kept for dev in found if (kept := self._tables.get(dev)) and kept[0] is found[dev]}
        for dev in found.keys() - read.keys():
            with contextlib.suppress(OSError, EnforcerError):
                read[dev] = found[dev], self._read_table(dev)
        return read

    def _read_table(self, dev: DevNum) -> VolumeTable | None:
        """Read the table of a volume that lies directly on disks, else None. Raises OSError, Unreadable."""
        layer = read_layer(self._maps.disks.root, dev)
        uuid = names.lvm_uuid(layer.dm_uuid)
        lower = (self._devices.known.get(each) for each in layer.below)
        disks = tuple(known.device.dev for known in lower if known is not None and known.device.start is not None)
        if uuid is None or not disks:
            return None
        targets = self._maps.targets(dev)
        if not targets_on_disks(targets, disks) and not tables.is_error_table(targets):
            return None  # it is just leaving its disks
        return VolumeTable.from_targets(layer.dm_name, uuid, targets, disks)


def _is_current(table: VolumeTable, seen: GroupSnapshot, *, exact: bool) -> bool:
    return fits(table, seen) and not (exact and is_behind(table, seen))
