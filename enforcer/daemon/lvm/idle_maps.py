# SPDX-License-Identifier: GPL-2.0-or-later
"""Lets the maps that nobody has open follow their group.

The map of a plain volume gets the table that the group has now. Any other old map gets an error table, so that it gives
no reader another volume's data. No command of LVM runs, because a refresh could start a snapshot or a mirror here.

No lease is needed. The guard's entry has the new sectors before the uses are counted for the last time. So a writer is
either counted, and keeps its table, or it must ask, and waits for the new one.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from enforcer.daemon.base.portions import in_portions
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.guard.volume_loads import Load, VolumeTable
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.lvm.comparison import fits, is_behind, is_being_changed, plain_volume
from enforcer.daemon.lvm.groups import METADATA, Groups, Seen
from enforcer.daemon.lvm.old_maps import Behind, OldMaps
from enforcer.model.disks.pools import PoolKind
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.disks.volumes import lies_on_volumes, volume_name
from enforcer.storage import caches, dmtable
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.dmtable import DmState, DmTable, DmTarget
from enforcer.storage.identity import names
from enforcer.storage.identity.stack import read_layer
from enforcer.storage.lvm import locks, tables
from enforcer.storage.lvm.metadata import Volume
from enforcer.storage.pools.labels import is_below_drbd, read_label
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_POLL_S = 0.1
_NO_REQUEST = 0  # in the place of a request's number


class _Outcome(Enum):
    RELOADED = auto()
    BUSY = auto()  # it is in use or has changed, or a command of LVM is at work
    OPEN = auto()  # a reader has it open
    FAILED = auto()
    KEPT = auto()  # there is no better table


#: Unless the map or the group on its disks changes. The group may have left those, and a disk may grow or come back.
_AGAIN_S = {_Outcome.OPEN: 0, _Outcome.FAILED: 60, _Outcome.KEPT: 600}


class Left(NamedTuple):
    """A map that has not followed its group."""

    behind: Behind
    is_open: bool


@dataclass(frozen=True, slots=True)
class _Map:
    """A map that lies right on disks, and writes nothing by itself."""

    dev: DevNum
    uuid: str
    both: tuple[DmTarget, ...]  # of its loaded table and of its live one
    live: tuple[DmTarget, ...]
    table: VolumeTable


class IdleMaps:
    """Belongs to one event loop. ``reloads`` counts the tables that it has replaced."""

    def __init__(self, devices: Devices, leases: Leases, disks: DiskAccess, groups: Groups, old_maps: OldMaps) -> None:
        self._devices, self._leases, self._disks, self._groups = devices, leases, disks, groups
        self._behind: Mapping[DevNum, Behind] = {}
        self._woken = asyncio.Event()
        self._left: dict[DevNum, tuple[Left, float]] = {}  # and until when, by the boot clock
        self._switching: dict[DevNum, asyncio.Task[_Outcome]] = {}
        self._last_reload: dict[DevNum, int] = {}
        self.reloads = 0
        old_maps.on_look = self._hear

    def among(self, devices: Iterable[Device]) -> list[DevNum]:
        """Select the maps that follow their group. A rule in mode audit changes nothing, but an error table ends."""
        found = filter(None, (self._devices.known.get(device.dev) for device in devices))
        ours = (k for k in found if k.device.error_table or (k.guarding.guarded and not k.guarding.audit))
        return [k.device.dev for k in ours if lies_on_volumes(k.device) and not k.device.system]

    def stuck(self) -> dict[DevNum, Left]:
        """List the maps that have not followed their group, and that a first use could not reload either."""
        return {dev: left for dev, (left, _) in self._left.items() if not (left.is_open and _ends_by_use(left.behind))}

    async def reloaded_since(self, reloads: int, devices: Collection[DevNum]) -> bool:
        """Tell whether one of them has got another table since ``reloads`` had this value. One under way is awaited."""
        while switching := [self._switching[dev] for dev in devices if dev in self._switching]:
            await asyncio.wait(switching)
        return any(self._last_reload.get(dev, 0) > reloads for dev in devices)

    async def before_use(self, dev: DevNum, within_s: float) -> None:
        """Reload a map for its first use, if that can be done. udev and LVM get half of the time to finish."""
        until_ns = boot_ns() + within_s * 1e9 / 2
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while not self._is_used(dev):
                    if await self._follow(dev, for_use=True) is not _Outcome.BUSY or boot_ns() > until_ns:
                        return
                    await asyncio.sleep(_POLL_S)

    async def run(self) -> None:
        """Follow the groups after each regular look that has found a map behind, for ever."""
        while True:
            await self._woken.wait()
            self._woken.clear()
            try:
                await self._follow_all()
            except Exception:
                log.exception("reloading idle maps failed; retrying")

    def _hear(self, behind: Mapping[DevNum, Behind]) -> None:
        self._behind = behind
        self._left = {dev: left for dev, left in self._left.items() if left[0].behind == behind.get(dev)}
        if any(map(self._is_due, behind)):
            self._woken.set()

    def _is_due(self, dev: DevNum) -> bool:
        known = self._devices.known.get(dev)
        if known is None or (dev in self._left and boot_ns() < self._left[dev][1]):
            return False
        return bool(self.among([known.device])) and not self._is_wanted(dev)

    async def _follow_all(self) -> None:
        async for dev, behind in in_portions(self._behind.items()):
            if self._is_due(dev) and (outcome := await self._follow(dev, for_use=False)) in _AGAIN_S:
                self._left[dev] = Left(behind, outcome is _Outcome.OPEN), boot_ns() + _AGAIN_S[outcome] * 1e9

    def _is_used(self, dev: DevNum) -> bool:
        return self._leases.uses.seems_used(dev) or self._devices.uses.used_uncounted([dev])

    def _is_wanted(self, dev: DevNum) -> bool:
        """Tell whether a map is in use, or about to be. A mount that has its permit is not counted yet."""
        known = self._devices.known.get(dev)
        leased = known is None or any(self._leases.of(w) for r in known.device.resources for w in r.wholes())
        return leased or self._leases.uses.busy(dev) or self._devices.uses.used_uncounted([dev])

    async def _follow(self, dev: DevNum, *, for_use: bool) -> _Outcome:
        """Give one map the table that it should have. The group is read after the map, so it is not the older one."""
        try:
            found = await asyncio.to_thread(self._read, dev)
            if found is None:
                return _Outcome.KEPT
            state = await asyncio.to_thread(self._state_between_commands, found)
            if state.suspended:
                return _Outcome.BUSY
            if state.opens and not for_use:
                return _Outcome.OPEN
            seen = await self._whole_group(found.table)
        except BlockingIOError:
            return _Outcome.BUSY
        except (OSError, EnforcerError) as error:
            log.warning("the map %s could not be compared with its group: %s", dev, error)
            return _Outcome.FAILED
        if seen is None:
            return _Outcome.KEPT
        fitting, failing = fits(found.table, seen), tables.fails_all(found.live)
        if is_being_changed(found.table, seen) or (fitting and not is_behind(found.table, seen)):
            return _Outcome.KEPT
        outcome = _Outcome.KEPT
        if volume := plain_volume(found.table, seen):
            # A reader may keep what it has read through a table that only grows, or that gave it nothing.
            beside_readers = for_use and (fitting or failing)
            outcome = _Outcome.FAILED
            if targets := await self._targets(volume, seen):
                outcome = await self._switch(found, targets, seen, for_use=for_use, beside_readers=beside_readers)
            if fitting or outcome is not _Outcome.FAILED:
                return outcome
        if failing or (for_use and state.opens):
            return outcome
        errors = tables.error_targets(tables.stretches(found.live) or ())
        return await self._switch(found, errors, seen, for_use=for_use, beside_readers=False)

    def _read(self, dev: DevNum) -> _Map | None:
        """Read a map; None if it is not of the kind that follows. Raises OSError, Unreadable."""
        layer, known = read_layer(self._disks.root, dev), self._devices.known
        uuid, lower = names.lvm_uuid(layer.dm_uuid), [known.get(each) for each in layer.below]
        if uuid is None or not lower or layer.gone or any(each is None or each.device.start is None for each in lower):
            return None
        both, live = dmtable.all_targets(self._disks, dev), dmtable.targets_of(self._disks, dev)
        if not live or tables.writes_by_itself(both):
            return None
        return _Map(dev, layer.dm_uuid, both, live, VolumeTable.of(layer.dm_name, uuid, both, layer.below))

    def _state_between_commands(self, found: _Map) -> DmState:
        """Raises BlockingIOError while a command changes the group, which spares the read of that; OSError."""
        with locks.no_command_changes(self._disks.root, found.table.group):
            return dmtable.state_of(self._disks, found.dev)

    async def _whole_group(self, table: VolumeTable) -> Seen | None:
        """Read the group of a map, or what has replaced it on the map's disks. None if a part is missing."""
        seen = await self._groups.on(table.disks)
        if not seen.states or seen.states[0].uuid != table.uuid.vg:
            if moved := await self._groups.with_uuid(table.uuid.vg, table.disks[0]):
                seen = moved
            elif not any(seen.disks.values()):
                return seen  # its disks belong to LVM no more
        return seen if seen.complete else None

    async def _targets(self, volume: Volume, seen: Seen) -> tuple[DmTarget, ...]:
        """Build the table of a plain volume. There is none if one of its disks may be the wrong one."""
        disks = {dev: uuid for dev, uuid in seen.disks.items() if uuid in volume.disks()}
        unmapped = {
            dev: uuid
            for dev, uuid in disks.items()
            if not any(map(lies_on_volumes, self._devices.catalogue.above(dev)))
        }
        if unmapped and (doubt := await self._doubt(unmapped)):
            log.warning("the map of %s/%s is not reloaded, because %s", seen.states[0].name, volume.name, doubt)
            return ()
        return tables.targets_for(volume, {uuid: dev for dev, uuid in disks.items()})

    async def _doubt(self, disks: Mapping[DevNum, str]) -> str | None:
        """Say why one of these disks may not be the physical volume whose label it has."""
        if not await self._groups.are_unique(disks):
            return "two LUNs have the UUID of one of its disks"
        for dev in disks:  # with its metadata at the end or elsewhere, a driver's device begins like the disk below
            if upper := [
                each for each in self._devices.catalogue.above(dev) if each.start is None and not volume_name(each)
            ]:
                return f"{dev} lies below {upper[0].name}"
            try:
                if await self._disks.ask(METADATA, dev, partial(is_below_drbd, self._disks, dev)):
                    return f"{dev} lies below DRBD"
                label = await self._disks.ask(METADATA, dev, partial(read_label, self._disks, dev, PoolKind.MD))
            except OSError as error:
                return f"{dev} cannot be read: {error}"
            if label.pools:
                return f"{dev} is a member of an md array"
        return None

    async def _switch(
        self, found: _Map, targets: tuple[DmTarget, ...], seen: Seen, *, for_use: bool, beside_readers: bool
    ) -> _Outcome:
        """Replace the table in a task of its own, which goes on when a request gives up."""
        dev, known = found.dev, self._devices.known
        table = DmTable(found.table.map_name, found.uuid, dev, targets)
        lower = [known.get(each.dev) if each.dev else None for each in dmtable.lower_devices(table)]
        below = [each.device for each in lower if each and not each.device.problem and each.device.start is not None]
        if len(below) < len(lower):
            return _Outcome.FAILED
        if dev in self._switching:
            return _Outcome.BUSY
        group = seen.states[0].name if seen.states else found.table.group

        async def switch() -> _Outcome:
            try:
                if below:
                    self._devices.classifier.expect(_NO_REQUEST, Load.of(table, below, {}).coming)
                if self._is_used(dev) if for_use else self._is_wanted(dev):
                    return _Outcome.BUSY
                outcome = await asyncio.to_thread(self._replace, found, table, group, beside_readers=beside_readers)
                if outcome is _Outcome.RELOADED:
                    self._last_reload[dev] = self.reloads = self.reloads + 1
                    self._left.pop(dev, None)
                if outcome is not _Outcome.BUSY:  # a failure may have left a loaded table
                    await self._devices.scanner.look_at([dev])
                return outcome
            finally:
                self._devices.classifier.arrived(_NO_REQUEST, dev)
                del self._switching[dev]

        task = self._switching[dev] = asyncio.create_task(switch())
        return await asyncio.shield(task)

    def _replace(self, found: _Map, table: DmTable, group: str, *, beside_readers: bool) -> _Outcome:
        """Load the table, unless somebody has opened or changed the map since it was read. Not for the loop."""
        name = found.table.name
        try:
            with locks.no_command_changes(self._disks.root, group):
                is_same, state = self._read(found.dev) == found, dmtable.state_of(self._disks, found.dev)
                if not is_same or state.suspended or (state.opens and not beside_readers):
                    return _Outcome.BUSY
                dmtable.replace_table(self._disks, table, read_only=state.read_only)
                with contextlib.suppress(OSError):
                    if dmtable.open_count(self._disks, found.dev):  # it may have been opened just before
                        caches.drop_caches(self._disks, found.dev)
        except BlockingIOError:
            return _Outcome.BUSY
        except (OSError, EnforcerError) as error:
            log.warning("the map of %s could not be reloaded: %s", name, error)
            return _Outcome.FAILED
        if tables.fails_all(table.targets):
            log.info("the map of %s is older than its group, and has an error table until it fits again", name)
        else:
            log.info("the map of %s has followed its group", name)
        return _Outcome.RELOADED


def _ends_by_use(behind: Behind) -> bool:
    """Tell whether a first use would reload a map that only readers have open."""
    table, seen = behind
    return seen.complete and plain_volume(table, seen) is not None and (not table.stretches or fits(table, seen))
