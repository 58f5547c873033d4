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

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.guard.volume_loads import VolumeLoad, VolumeTable
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.lvm.comparison import fits, is_behind, is_being_changed, plain_volume
from enforcer.daemon.lvm.groups import METADATA_WAIT, GroupReader, GroupSnapshot
from enforcer.daemon.lvm.old_maps import OldMaps, StaleMap
from enforcer.model.disks.pools import PoolKind
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.disks.volumes import has_volume_extents, volume_name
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


class _ReloadOutcome(Enum):
    RELOADED = auto()
    BUSY = auto()  # it is in use or has changed, or a command of LVM is at work
    OPEN = auto()  # a reader has it open
    FAILED = auto()
    KEPT = auto()  # there is no better table


#: Unless the map or the group on its disks changes. The group may have left those, and a disk may grow or come back.
_RETRY_S = {_ReloadOutcome.OPEN: 0, _ReloadOutcome.FAILED: 60, _ReloadOutcome.KEPT: 600}


class StuckMap(NamedTuple):
    """A map that has not followed its group."""

    behind: StaleMap
    is_open: bool


@dataclass(frozen=True, slots=True)
class _IdleMap:
    """A map that lies right on disks, and writes nothing by itself."""

    dev: DevNum
    uuid: str
    all_targets: tuple[DmTarget, ...]  # of its loaded table and of its live one
    live: tuple[DmTarget, ...]
    table: VolumeTable


class IdleMaps:
    """Reloads idle maps. It belongs to one event loop. ``reloads`` counts the replaced tables."""

    def __init__(
        self, devices: Devices, leases: Leases, disks: DiskAccess, groups: GroupReader, old_maps: OldMaps
    ) -> None:
        self._devices, self._leases, self._disks, self._groups = devices, leases, disks, groups
        self._behind: Mapping[DevNum, StaleMap] = {}
        self._wake = asyncio.Event()
        self._stuck: dict[DevNum, tuple[StuckMap, float]] = {}  # and until when, by the boot clock
        self._switching: dict[DevNum, asyncio.Task[_ReloadOutcome]] = {}
        self._last_reload: dict[DevNum, int] = {}
        self.reloads = 0
        old_maps.on_stale_maps = self._on_stale_maps

    def select_eligible(self, devices: Iterable[Device]) -> list[DevNum]:
        """Select the maps that follow their group. A rule in mode audit changes nothing, but an error table ends."""
        found = filter(None, (self._devices.known.get(device.dev) for device in devices))
        ours = (k for k in found if k.device.error_table or (k.guarding.guarded and not k.guarding.audit))
        return [k.device.dev for k in ours if has_volume_extents(k.device) and not k.device.system]

    def stuck(self) -> dict[DevNum, StuckMap]:
        """List the maps that have not followed their group, and that a first use could not reload either."""
        return {
            dev: left
            for dev, (left, _) in self._stuck.items()
            if not (left.is_open and _is_reloaded_by_use(left.behind))
        }

    async def reloaded_since(self, reloads: int, devices: Collection[DevNum]) -> bool:
        """Return True if one of them has got another table since ``reloads`` had this value.

        A reload under way is awaited.
        """
        while switching := [self._switching[dev] for dev in devices if dev in self._switching]:
            await asyncio.wait(switching)
        return any(self._last_reload.get(dev, 0) > reloads for dev in devices)

    async def before_use(self, dev: DevNum, within_s: float) -> None:
        """Reload a map for its first use, if that can be done. udev and LVM get half of the time to finish."""
        until_ns = boot_ns() + within_s * 1e9 / 2
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while not self._is_used(dev):
                    if await self._reload(dev, for_use=True) is not _ReloadOutcome.BUSY or boot_ns() > until_ns:
                        return
                    await asyncio.sleep(_POLL_S)

    async def run(self) -> None:
        """Reload maps after each periodic comparison that has found one behind its group, forever."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            try:
                await self._reload_all()
            except Exception:
                log.exception("reloading idle maps failed; retrying")

    def _on_stale_maps(self, behind: Mapping[DevNum, StaleMap]) -> None:
        self._behind = behind
        self._stuck = {dev: left for dev, left in self._stuck.items() if left[0].behind == behind.get(dev)}
        if any(map(self._is_due, behind)):
            self._wake.set()

    def _is_due(self, dev: DevNum) -> bool:
        known = self._devices.known.get(dev)
        if known is None or (dev in self._stuck and boot_ns() < self._stuck[dev][1]):
            return False
        return bool(self.select_eligible([known.device])) and not self._is_wanted(dev)

    async def _reload_all(self) -> None:
        async for dev, behind in in_batches(self._behind.items()):
            if self._is_due(dev) and (outcome := await self._reload(dev, for_use=False)) in _RETRY_S:
                self._stuck[dev] = StuckMap(behind, outcome is _ReloadOutcome.OPEN), boot_ns() + _RETRY_S[outcome] * 1e9

    def _is_used(self, dev: DevNum) -> bool:
        return self._leases.uses.seems_used(dev) or self._devices.uses.has_uncounted_use([dev])

    def _is_wanted(self, dev: DevNum) -> bool:
        """Return True if a map is in use, or about to be. A mount that has its permit is not counted yet."""
        known = self._devices.known.get(dev)
        leased = known is None or any(self._leases.get(w) for r in known.device.resources for w in r.with_ancestors())
        return leased or self._leases.uses.is_busy(dev) or self._devices.uses.has_uncounted_use([dev])

    async def _reload(self, dev: DevNum, *, for_use: bool) -> _ReloadOutcome:
        """Give one map the table that it should have. The group is read after the map, so it is not the older one."""
        try:
            found = await asyncio.to_thread(self._read, dev)
            if found is None:
                return _ReloadOutcome.KEPT
            state = await asyncio.to_thread(self._state_between_commands, found)
            if state.suspended:
                return _ReloadOutcome.BUSY
            if state.opens and not for_use:
                return _ReloadOutcome.OPEN
            snapshot = await self._read_whole_group(found.table)
        except BlockingIOError:
            return _ReloadOutcome.BUSY
        except (OSError, EnforcerError) as error:
            log.warning("the map %s could not be compared with its group: %s", dev, error)
            return _ReloadOutcome.FAILED
        if snapshot is None:
            return _ReloadOutcome.KEPT
        fitting, failing = fits(found.table, snapshot), tables.is_error_table(found.live)
        if is_being_changed(found.table, snapshot) or (fitting and not is_behind(found.table, snapshot)):
            return _ReloadOutcome.KEPT
        outcome = _ReloadOutcome.KEPT
        if volume := plain_volume(found.table, snapshot):
            # A reader may keep what it has read through a table that only grows, or that gave it nothing.
            beside_readers = for_use and (fitting or failing)
            outcome = _ReloadOutcome.FAILED
            if targets := await self._targets(volume, snapshot):
                outcome = await self._switch(found, targets, snapshot, for_use=for_use, beside_readers=beside_readers)
            if fitting or outcome is not _ReloadOutcome.FAILED:
                return outcome
        if failing or (for_use and state.opens):
            return outcome
        errors = tables.error_targets(tables.mapped_segments(found.live) or ())
        return await self._switch(found, errors, snapshot, for_use=for_use, beside_readers=False)

    def _read(self, dev: DevNum) -> _IdleMap | None:
        """Read a map; None if it is not of the kind that follows. Raises OSError, Unreadable."""
        layer, known = read_layer(self._disks.root, dev), self._devices.known
        uuid, lower = names.lvm_uuid(layer.dm_uuid), [known.get(each) for each in layer.below]
        if uuid is None or not lower or layer.gone or any(each is None or each.device.start is None for each in lower):
            return None
        both, live = dmtable.all_targets(self._disks, dev), dmtable.targets_of(self._disks, dev)
        if not live or tables.writes_by_itself(both):
            return None
        return _IdleMap(
            dev, layer.dm_uuid, both, live, VolumeTable.from_targets(layer.dm_name, uuid, both, layer.below)
        )

    def _state_between_commands(self, found: _IdleMap) -> DmState:
        """Read the state of a map while no command changes its group. Raises OSError.

        It raises BlockingIOError during such a command, which saves the read of the group.
        """
        with locks.shared_group_lock(self._disks.root, found.table.group):
            return dmtable.state_of(self._disks, found.dev)

    async def _read_whole_group(self, table: VolumeTable) -> GroupSnapshot | None:
        """Read the group of a map, or what has replaced it on the map's disks. None if a part is missing."""
        snapshot = await self._groups.read_group(table.disks)
        if not snapshot.states or snapshot.states[0].uuid != table.uuid.vg:
            if moved := await self._groups.find_by_uuid(table.uuid.vg, table.disks[0]):
                snapshot = moved
            elif not any(snapshot.disks.values()):
                return snapshot  # its disks belong to LVM no more
        return snapshot if snapshot.complete else None

    async def _targets(self, volume: Volume, snapshot: GroupSnapshot) -> tuple[DmTarget, ...]:
        """Build the table of a plain volume. There is none if one of its disks may be the wrong one."""
        disks = {dev: uuid for dev, uuid in snapshot.disks.items() if uuid in volume.disks()}
        unmapped = {
            dev: uuid
            for dev, uuid in disks.items()
            if not any(map(has_volume_extents, self._devices.catalogue.above(dev)))
        }
        if unmapped and (reason := await self._reason_to_distrust(unmapped)):
            log.warning("the map of %s/%s is not reloaded, because %s", snapshot.states[0].name, volume.name, reason)
            return ()
        return tables.targets_for(volume, {uuid: dev for dev, uuid in disks.items()})

    async def _reason_to_distrust(self, disks: Mapping[DevNum, str]) -> str | None:
        """Return why one of these disks may not be the physical volume whose label it has, or None."""
        if not await self._groups.are_unique(disks):
            return "two LUNs have the UUID of one of its disks"
        for dev in disks:  # with its metadata at the end or elsewhere, a driver's device begins like the disk below
            if upper := [
                each for each in self._devices.catalogue.above(dev) if each.start is None and not volume_name(each)
            ]:
                return f"{dev} lies below {upper[0].name}"
            try:
                if await self._disks.ask(METADATA_WAIT, dev, partial(is_below_drbd, self._disks, dev)):
                    return f"{dev} lies below DRBD"
                label = await self._disks.ask(METADATA_WAIT, dev, partial(read_label, self._disks, dev, PoolKind.MD))
            except OSError as error:
                return f"{dev} cannot be read: {error}"
            if label.pools:
                return f"{dev} is a member of an md array"
        return None

    async def _switch(
        self,
        found: _IdleMap,
        targets: tuple[DmTarget, ...],
        snapshot: GroupSnapshot,
        *,
        for_use: bool,
        beside_readers: bool,
    ) -> _ReloadOutcome:
        """Replace the table in a task of its own, which goes on when a request gives up."""
        dev, known = found.dev, self._devices.known
        table = DmTable(found.table.map_name, found.uuid, dev, targets)
        lower = [known.get(each.dev) if each.dev else None for each in dmtable.lower_devices(table)]
        below = [each.device for each in lower if each and not each.device.problem and each.device.start is not None]
        if len(below) < len(lower):
            return _ReloadOutcome.FAILED
        if dev in self._switching:
            return _ReloadOutcome.BUSY
        group = snapshot.states[0].name if snapshot.states else found.table.group

        async def switch() -> _ReloadOutcome:
            try:
                if below:
                    self._devices.classifier.expect_map(_NO_REQUEST, VolumeLoad.from_table(table, below, {}).expected)
                if self._is_used(dev) if for_use else self._is_wanted(dev):
                    return _ReloadOutcome.BUSY
                outcome = await asyncio.to_thread(self._replace, found, table, group, beside_readers=beside_readers)
                if outcome is _ReloadOutcome.RELOADED:
                    self._last_reload[dev] = self.reloads = self.reloads + 1
                    self._stuck.pop(dev, None)
                if outcome is not _ReloadOutcome.BUSY:  # a failure may have left a loaded table
                    await self._devices.scanner.scan([dev])
                return outcome
            finally:
                self._devices.classifier.end_expectation(_NO_REQUEST, dev)
                del self._switching[dev]

        task = self._switching[dev] = asyncio.create_task(switch())
        return await asyncio.shield(task)

    def _replace(self, found: _IdleMap, table: DmTable, group: str, *, beside_readers: bool) -> _ReloadOutcome:
        """Load the table, unless somebody has opened or changed the map since it was read. Not for the loop."""
        name = found.table.name
        try:
            with locks.shared_group_lock(self._disks.root, group):
                is_same, state = self._read(found.dev) == found, dmtable.state_of(self._disks, found.dev)
                if not is_same or state.suspended or (state.opens and not beside_readers):
                    return _ReloadOutcome.BUSY
                dmtable.replace_table(self._disks, table, read_only=state.read_only)
                with contextlib.suppress(OSError):
                    if dmtable.open_count(self._disks, found.dev):  # it may have been opened just before
                        caches.flush_and_drop(self._disks, found.dev)
        except BlockingIOError:
            return _ReloadOutcome.BUSY
        except (OSError, EnforcerError) as error:
            log.warning("the map of %s could not be reloaded: %s", name, error)
            return _ReloadOutcome.FAILED
        if tables.is_error_table(table.targets):
            log.info("the map of %s is older than its group, and has an error table until it fits again", name)
        else:
            log.info("the map of %s has followed its group", name)
        return _ReloadOutcome.RELOADED


def _is_reloaded_by_use(behind: StaleMap) -> bool:
    """Return True if a first use would reload a map that only readers have open."""
    table, snapshot = behind
    return (
        snapshot.complete
        and plain_volume(table, snapshot) is not None
        and (not table.stretches or fits(table, snapshot))
    )
