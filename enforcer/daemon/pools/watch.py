# SPDX-License-Identifier: GPL-2.0-or-later
"""Compares the members that requests have entered with what md and ZFS really run, and notes which btrfs is mounted.

That finds a pool that is new, or older than this daemon, and lets the lease of a stopped pool go. No event tells that
a pool has ended, so the watch looks again and again, and more often just after a change. A look that fails changes
nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import partial

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.base.ticks import next_tick, wait_until
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.pool_members import Asker, PoolMember
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.store_state import StoreState
from enforcer.daemon.pools.kernel_sets import KernelSets
from enforcer.daemon.pools.readings import PoolReadings
from enforcer.daemon.pools.refused_members import RefusedMembers
from enforcer.daemon.usage.counts import running
from enforcer.model.deadlines import ROUND_S
from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage import mounts
from enforcer.storage.disk_access import DiskAccess, Patience
from enforcer.storage.pools import md
from enforcer.storage.pools.zfs import Config
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_SOON_S = 0.2
_ALERT_NS = 3_000_000_000  # for so long after a change, it looks every _SOON_S
_LISTING = Patience(4.0)
_MARKERS = {PoolKind.MD: "proc/mdstat", PoolKind.ZFS: "proc/spl"}  # there while the driver is loaded


@dataclass(slots=True)
class _Look:
    """The pools that one driver runs."""

    pools: set[Pool] = field(default_factory=set)
    members: list[PoolMember] = field(default_factory=list)  # the leased ones whose labels are known
    unread: set[DevNum] = field(default_factory=set)  # md has them, but their labels cannot be read
    paths: set[tuple[Pool, bytes]] = field(default_factory=set)  # all that ZFS lists


class PoolWatch:
    """All methods run on the daemon's loop."""

    def __init__(
        self, devices: Devices, leases: Leases, disks: DiskAccess, policy: CurrentPolicy, store: StoreState
    ) -> None:
        self._devices = devices
        self._members = devices.table.pools
        self._leases = leases
        self.readings = PoolReadings(disks, devices.catalogue, policy)
        self.sets = KernelSets(devices, self.readings, disks.root)
        self.refused = RefusedMembers(devices.catalogue, self.readings)
        self._disks = disks
        self._store = store
        self._wake = asyncio.Event()
        self._alert_until_ns = 0
        self._turns = {kind: asyncio.Lock() for kind in _MARKERS}
        self._trouble: dict[PoolKind, str] = {}
        self._suspended: Collection[Pool] = ()
        self._members.unseen.update(_MARKERS, [PoolKind.BTRFS])
        self._members.is_used = lambda resource: any(map(leases.uses.seems_used, devices.entries.counted_for(resource)))

    def alert(self) -> None:
        """Look often for a moment."""
        if boot_ns() >= self._alert_until_ns:
            self._wake.set()
        self._alert_until_ns = boot_ns() + _ALERT_NS

    def is_outdated(self, pool: Pool) -> bool:
        """True for a ZFS pool that is suspended here, and whose lease has gone.

        Another node may have run it since. Its old writes would destroy that work, so it must get no disk again.
        """
        held = self._leases.of(pool.resource)
        return pool in self._suspended and (held is None or not held.life.live)

    def use_ended(self, dev: DevNum) -> None:
        """Hear that the last use of a device has ended."""
        known = self._devices.known.get(dev)
        if known is not None and self._members.of(known.device) is not None:
            self.alert()
        if self._members.running.get(PoolKind.BTRFS):
            self._look_at_btrfs()

    async def run(self) -> None:
        """Look until it is cancelled."""
        while True:
            await wait_until(next_tick(_SOON_S if boot_ns() < self._alert_until_ns else ROUND_S), self._wake)
            self._wake.clear()
            await self.look()

    async def look(self) -> None:
        """Look at all drivers once. Raises nothing."""
        self._look_at_btrfs()
        if self._devices.table.grips or self._members.unseen or any(self._members.running.values()) or self._has_zfs():
            await asyncio.gather(*map(self._look_at, _MARKERS))  # otherwise no member is leased, and no pool suspended

    async def find_zfs_disks(self) -> None:
        """Note the disks of each imported pool, which sysfs does not show. Without an answer, the last list stays."""
        if not self._has_zfs():
            return
        with contextlib.suppress(OSError, ValueError, EnforcerError):
            configs = await self.readings.imported()
            listed, _ = await self._disks.ask(_LISTING, PoolKind.ZFS, partial(self._resolve, configs))
            by_pool: dict[Pool, set[DevNum]] = {}
            for dev, pools in listed.items():
                for pool in pools:
                    by_pool.setdefault(pool, set()).add(dev)
            self._members.zfs_disks = list(by_pool.values())

    def _has_zfs(self) -> bool:
        return (self._disks.root / _MARKERS[PoolKind.ZFS]).exists()

    def _look_at_btrfs(self) -> None:
        try:
            self._note_running(PoolKind.BTRFS, self.sets.btrfs() if self._leases.of_pools() else ())
        except EnforcerError as error:
            self._warn(PoolKind.BTRFS, error)
        else:
            if self._store.adopted:
                self._members.unseen.discard(PoolKind.BTRFS)

    def _note_running(self, kind: PoolKind, pools: Collection[Pool]) -> None:
        ended = self._members.running.get(kind, frozenset()).difference(pools)
        self._members.running[kind] = frozenset(pools)
        if ended:
            self._leases.releases.look_soon(pool.resource for pool in ended)

    def _warn(self, kind: PoolKind, error: Exception) -> None:
        if self._trouble.get(kind) != str(error):
            log.warning("the pools of %s cannot be listed, so their leases are kept: %s", kind, error)
        self._trouble[kind] = str(error)

    async def _look_at(self, kind: PoolKind) -> None:
        async with self._turns[kind]:
            adopted = self._store.adopted
            before = [member for member in self._members.all() if member.kind is kind]
            # Before the look: a process that ends later may have started a pool that the look has missed.
            at_work = {member.asker for member in before if member.asker and _is_at_work(member.asker)}
            try:
                loaded = (self._disks.root / _MARKERS[kind]).exists()
                look = await (self._md() if kind is PoolKind.MD else self._zfs()) if loaded else _Look()
                self._settle(kind, look, before, at_work)
            except TimeoutError:
                return  # an import or an export has ZFS's lock
            except (OSError, ValueError, EnforcerError) as error:
                self._warn(kind, error)
                return
            self._trouble.pop(kind, None)
            if adopted:
                self._members.unseen.discard(kind)

    async def _md(self) -> _Look:
        arrays = await self._disks.ask(_LISTING, PoolKind.MD, partial(md.members, self._disks.root))
        devices = self._leased(arrays)
        look = _Look()
        labels = await asyncio.gather(*(self._labelled(device, PoolKind.MD) for device in devices))
        for device, labelled in zip(devices, labels, strict=True):
            # A label at the end of a disk is not found once the LUN has grown.
            pools = labelled or frozenset(filter(None, [arrays[device.dev]]))
            if labelled is None and not pools:
                look.unread.add(device.dev)
            else:
                look.members.append(self._member(device, PoolKind.MD, pools))
                look.pools |= look.members[-1].pools
        return look

    async def _zfs(self) -> _Look:
        configs = await self.readings.imported()
        look = _Look(paths={(each.pool, path) for each in configs.values() if each.pool for path in each.disks})
        listed, suspended = await self._disks.ask(_LISTING, PoolKind.ZFS, partial(self._resolve, configs))
        self._suspended = suspended
        devices = self._leased(listed)
        labels = await asyncio.gather(*(self._labelled(each, PoolKind.ZFS, listed[each.dev]) for each in devices))
        found = set[Pool]()
        for device, pools in zip(devices, labels, strict=True):
            for pool, path in listed[device.dev].items():
                if pool in (pools or ()):  # the path of a missing disk may lead to another one by now
                    found.add(pool)
                    look.members.append(replace(self._member(device, PoolKind.ZFS, frozenset({pool})), path=path))
        switched_off = found.difference(*(member.pools for member in look.members))
        look.pools = {each.pool for each in configs.values() if each.pool} - switched_off
        return look

    def _resolve(self, configs: Mapping[bytes, Config]) -> tuple[dict[DevNum, dict[Pool, bytes]], set[Pool]]:
        """Find the pools that list each device, with its path there; and the pools that are suspended."""
        listed: dict[DevNum, dict[Pool, bytes]] = {}
        pools = {name: config.pool for name, config in configs.items() if config.pool is not None}
        for name, pool in pools.items():
            for path in configs[name].disks:
                for dev in mounts.node(self._disks.root, path):
                    listed.setdefault(dev, {})[pool] = path
        return listed, {pool for name, pool in pools.items() if self._disks.zfs.is_suspended(name)}

    def _leased(self, numbers: Collection[DevNum]) -> list[Device]:
        guarded = (self._devices.known[dev].device for dev in numbers if self.readings.is_guarded(dev))
        return list(filter(self._members.is_leased, guarded))

    async def _labelled(
        self, device: Device, kind: PoolKind, expected: Collection[Pool] = ()
    ) -> frozenset[Pool] | None:
        """The pools in a member's label; None if it is unreadable. It is read once while the driver has the disk."""
        member = self._members.of(device)
        if member is not None and member.labelled is not None and (not expected or member.labelled & {*expected}):
            return member.labelled
        try:
            return (await self.readings.label(device.dev, kind)).pools
        except OSError:
            return None

    def _member(self, device: Device, kind: PoolKind, labelled: frozenset[Pool]) -> PoolMember:
        return PoolMember(device, kind, self.readings.needed(device.dev, labelled), labelled=labelled)

    def _settle(self, kind: PoolKind, look: _Look, before: list[PoolMember], at_work: Collection[Asker]) -> None:
        """Raises KernelError."""
        self._note_running(kind, look.pools)
        known = {id(member) for member in before}
        seen = {id(self._members.of(member.device)) for member in look.members}
        for member in before:
            if self._members.of(member.device) is member and id(member) not in seen:
                self._change(member, _unseen(member, look, at_work))
        for found in look.members:
            entered = self._members.of(found.device)
            if entered is None:
                self._devices.entries.put_member(found)
            elif id(entered) in known and entered.asker not in at_work:  # a later request knows better
                self._change(entered, found)

    def _change(self, member: PoolMember, now: PoolMember | None) -> None:
        if now is None:
            self._devices.entries.drop_member(member.device)
        elif now != member:
            self._devices.entries.put_member(now)
        if now != member:
            self._leases.releases.look_soon((*member.device.resources, *(pool.resource for pool in member.pools)))


def _unseen(member: PoolMember, look: _Look, at_work: Collection[Asker]) -> PoolMember | None:
    """Decide what becomes of a member that the look has not found."""
    listed = any((pool, member.path) in look.paths for pool in member.labelled or ())
    if member.asker in at_work or member.device.dev in look.unread or listed:
        return member if member.asker in at_work else replace(member, asker=None)
    still = member.pools & look.pools
    return replace(member, pools=still, asker=None, labelled=None, path=b"") if still else None


def _is_at_work(asker: Asker) -> bool:
    return boot_ns() < asker.until_ns and running(asker.pid) == asker.comm
