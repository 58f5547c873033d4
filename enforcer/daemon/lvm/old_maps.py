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

from enforcer.daemon.base.portions import in_portions
from enforcer.daemon.checks.grant_reads import GrantReads
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.guard.volume_loads import VolumeTable
from enforcer.daemon.devices.known import Known
from enforcer.daemon.lvm.comparison import fits, is_behind
from enforcer.daemon.lvm.groups import Groups, Seen
from enforcer.daemon.usage.counts import Uses
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.disks.volumes import lies_on_volumes
from enforcer.model.lease import Denied, Standing
from enforcer.storage import parttable
from enforcer.storage.identity import names
from enforcer.storage.identity.stack import read_layer
from enforcer.storage.lvm import tables
from enforcer.storage.lvm.maps import VolumeMaps, on_disks
from enforcer.storage.lvm.metadata import Volume
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
EVERY_S = 5.0
COMMAND_NS = 2_000_000_000  # for so long, the activations of one command share one read of the group
MARK = "lvm-metadata"  # as the veto in the audit log


class Behind(NamedTuple):
    """A map that should get another table, and the look at its group that says so."""

    table: VolumeTable
    seen: Seen


class _Compared(NamedTuple):
    """The maps on some disks, and what they were compared with."""

    seen: Seen
    old: dict[DevNum, str]
    behind: dict[DevNum, Behind]


class OldMaps:
    """Compares before each use, and every few seconds for people. ``names``: GROUP/VOLUME of what was old then."""

    def __init__(
        self,
        devices: Catalogue,
        maps: VolumeMaps,
        groups: Groups,
        uses: Uses,
        notice: Callable[[str, str], None],
        on_groups: Callable[[Iterable[Seen]], None],
    ) -> None:
        """``on_groups`` hears of the groups that a regular look has read."""
        self._on_groups = on_groups
        self._devices, self._maps, self._groups, self._uses, self._notice = devices, maps, groups, uses, notice
        self._tables: dict[DevNum, tuple[Device | None, VolumeTable | None]] = {}  # and at which look it was so
        self._known: tuple[Known, ...] | None = None  # the devices, when all tables were last read
        self._on: dict[tuple[DevNum, ...], dict[DevNum, VolumeTable]] = {}  # the tables, by their disks
        self._compared: dict[tuple[DevNum, ...], _Compared] = {}
        self._told, self._looking = set[str](), asyncio.Lock()
        self._last: tuple[Hashable, int, Seen] = None, 0, Seen((), {})  # for whom a group was read last, and when
        self.names = frozenset[str]()
        self.on_look: Callable[[Mapping[DevNum, Behind]], None] = lambda _: None

    async def against_use(
        self, devices: Iterable[Device], reads: GrantReads, exact: Container[DevNum] = ()
    ) -> Denied | None:
        """Why one of these devices, or a volume below them, must not be written to.

        The maps in ``exact`` must not even be behind their group, as that of a volume is which has grown.
        """
        known = self._devices.known
        for dev in dict.fromkeys(dev for device in devices for dev in (device.dev, *device.below)):
            if dev in known and not lies_on_volumes(known[dev].device):
                continue
            found = known[dev].found if dev in known else None
            try:
                table = await asyncio.to_thread(self._table, dev)
            except (OSError, EnforcerError) as error:
                return Denied(Standing.UNKNOWN, f"the table of {dev} cannot be read: {error}", remedy="try again")
            self._tables[dev] = found, table  # only for the regular look: each use reads the table anew
            if table is not None and (denied := await self.against_table(table, reads=reads, exact=dev in exact)):
                return denied
        return None

    async def against_table(
        self, table: VolumeTable, command: Hashable = None, *, reads: GrantReads | None = None, exact: bool = False
    ) -> Denied | None:
        """Why the table is not what the group says.

        ``command`` names who activates the volume. That takes no lease, and the first use compares anew. So the group
        as it was read for the same command is enough to permit it, and so is a read after the same grant for a use.
        A refusal always goes by the disks.
        """
        read_for, read_ns, seen = self._last
        if command is not None and command == read_for and boot_ns() - read_ns < COMMAND_NS and fits(table, seen):
            return None
        try:
            if reads is not None:
                seen = await reads.once(table.disks, partial(self._groups.on, table.disks, reads.starts))
                if _is_current(table, seen, exact=exact):
                    return None
            seen = await self._groups.on(table.disks)
            self._last = command, boot_ns(), seen
        except (OSError, EnforcerError) as error:
            why = f"the map of {table.name} cannot be compared with its group: {error}"
            remedy = "vgck; see the kernel's log for its disks"
            return Denied(Standing.UNKNOWN, why, remedy=remedy, veto=MARK, unread=True)
        if _is_current(table, seen, exact=exact):
            return None
        group = seen.states[0] if seen.states and seen.states[0].uuid == table.uuid.vg else None
        volume = group.by_uuid.get(table.uuid.lv) if group else None
        remedy = f"dmsetup remove {quote(table.map_name)}"
        if group and volume and not tables.became_part(table.volume, table.uuid, group):
            updates = self._partition_updates(seen, group.tied_to([volume]))
            remedy = "; ".join([*updates, f"lvchange --refresh {group.name}/{volume.name}"])
        return Denied(Standing.UNKNOWN, f"the map of {table.name} is older than its group", remedy=remedy, veto=MARK)

    def _partition_updates(self, seen: Seen, volumes: Iterable[Volume]) -> list[str]:
        """List the commands for partitions that have grown elsewhere. No map can reach beyond their old ends here."""
        ends = [(uuid, at + s.length // s.stripes) for each in volumes for s in each.segments for uuid, at in s.areas]
        known = self._devices.known
        commands = []
        for part in (known[dev].device for dev in seen.disks if dev in known):
            is_short = any(uuid == seen.disks[part.dev] and end * 512 > part.size_bytes for uuid, end in ends)
            if is_short and part.start and part.below and part.below[0] in known:
                commands.append(parttable.update_command(known[part.below[0]].device, parttable.map_name(part)))
        return list(dict.fromkeys(commands))

    async def run(self) -> None:
        """For ever."""
        while True:
            await asyncio.sleep(EVERY_S)
            try:
                await self.look()
            except Exception:
                log.exception("comparing maps with their groups failed; retrying")

    async def look(self) -> None:
        """Compare all guarded maps. Say it if one is in use: only the lease protects its data now."""
        async with self._looking:
            await self._look()

    async def _look(self) -> None:
        await self._follow_maps()
        seen, old, used = dict[DevNum, Seen](), set[str](), set[str]()
        behind = dict[DevNum, Behind]()
        async for disks in in_portions(self._on):
            if not seen.keys() >= set(disks):
                try:
                    now = await self._groups.on(disks)  # each time, because another node may have changed the group
                except (OSError, EnforcerError):
                    now = Seen((), {})
                seen.update(dict.fromkeys((*disks, *now.disks), now))
            if (now := seen[disks[0]]).disks:
                _, found, there = await self._compare(disks, now)
                behind.update(there)
                old.update(found.values())
                used.update([found[dev] async for dev in in_portions(found) if self._uses.permitted(dev)])
        self._on_groups(seen.values())
        self.on_look(behind)
        used &= self.names  # for a moment it is so while LVM changes a volume here
        for name in sorted(used - self._told):
            way = f"vgcfgrestore --file FILE {name.partition('/')[0]}, or copy its data before the use ends"
            said = f"{name} is in use here, and its group has lost it: {way}"
            log.critical("%s", said)
            self._notice("alarm", said)
        self.names, self._told = frozenset(old), used

    async def _compare(self, disks: tuple[DevNum, ...], seen: Seen) -> _Compared:
        """Compare the maps on these disks again, if one of them or the group has changed."""
        if disks not in self._compared or self._compared[disks].seen != seen:
            found = _Compared(seen, {}, {})
            async for dev, table in in_portions(self._on[disks].items()):
                if not (fitting := fits(table, seen)):
                    found.old[dev] = table.name
                if not fitting or is_behind(table, seen):
                    found.behind[dev] = Behind(table, seen)
            self._compared[disks] = found
        return self._compared[disks]

    async def _follow_maps(self) -> None:
        """Read the table of each map that was looked at since. Every uevent of a map leads to such a look."""
        known = tuple(self._devices.known.values())
        if self._known is not None and len(known) == len(self._known) and all(map(operator.is_, known, self._known)):
            return
        watched = (k for k in known if k.guarding.guarded or k.device.error_table)
        found = {k.device.dev: k.found for k in watched if lies_on_volumes(k.device)}
        self._tables = await asyncio.to_thread(self._read_tables, found) if found else {}
        self._known = known if len(self._tables) == len(found) else None  # what could not be read is tried again
        self._on, self._compared = {}, {}
        for dev, (_, table) in self._tables.items():
            if table is not None:
                self._on.setdefault(table.disks, {})[dev] = table

    def _read_tables(
        self, found: dict[DevNum, Device | None]
    ) -> dict[DevNum, tuple[Device | None, VolumeTable | None]]:
        read = {dev: kept for dev in found if (kept := self._tables.get(dev)) and kept[0] is found[dev]}
        for dev in found.keys() - read.keys():
            with contextlib.suppress(OSError, EnforcerError):
                read[dev] = found[dev], self._table(dev)
        return read

    def _table(self, dev: DevNum) -> VolumeTable | None:
        """None unless it is a volume right on disks. Raises OSError, Unreadable."""
        layer = read_layer(self._maps.disks.root, dev)
        uuid = names.lvm_uuid(layer.dm_uuid)
        lower = (self._devices.known.get(each) for each in layer.below)
        disks = tuple(known.device.dev for known in lower if known is not None and known.device.start is not None)
        if uuid is None or not disks:
            return None
        targets = self._maps.targets(dev)
        if not on_disks(targets, disks) and not tables.fails_all(targets):
            return None  # it is just leaving its disks
        return VolumeTable.of(layer.dm_name, uuid, targets, disks)


def _is_current(table: VolumeTable, seen: Seen, *, exact: bool) -> bool:
    return fits(table, seen) and not (exact and is_behind(table, seen))
