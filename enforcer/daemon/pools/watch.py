# SPDX-License-Identifier: GPL-2.0-or-later
"""Compare the members that requests have entered with what md and ZFS really run.

The watch also records which btrfs is mounted. It finds a pool that is new, or older than this daemon, and lets the
lease of a stopped pool be released. No event reports that a pool has ended, so the watch polls, and more often just
after a change. A scan that fails changes nothing.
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
from enforcer.daemon.devices.pool_members import MemberRequester, PoolMember
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.pools.kernel_sets import KernelPools
from enforcer.daemon.pools.readings import PoolReader
from enforcer.daemon.pools.refused_members import RefusedMembers
from enforcer.daemon.usage.counts import process_name
from enforcer.model.deadlines import ROUND_S
from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage import mounts
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.pools import md
from enforcer.storage.pools.zfs import ZfsConfig
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_SOON_S = 0.2
_ALERT_NS = 3_000_000_000  # for so long after a change, it scans every _SOON_S
_LISTING_WAIT = WaitPolicy(4.0)
_MARKERS = {PoolKind.MD: "proc/mdstat", PoolKind.ZFS: "proc/spl"}  # there while the driver is loaded


@dataclass(slots=True)
class _DriverSnapshot:
    """The pools that one driver runs."""

    pools: set[Pool] = field(default_factory=set)
    members: list[PoolMember] = field(default_factory=list)  # the leased ones whose labels are known
    unread: set[DevNum] = field(default_factory=set)  # md has them, but their labels cannot be read
    paths: set[tuple[Pool, bytes]] = field(default_factory=set)  # all that ZFS lists


class PoolWatch:
    """Polls the running pools. All methods run on the daemon's loop."""

    def __init__(
        self, devices: Devices, leases: Leases, disks: DiskAccess, policy: CurrentPolicy, store: StoreHealth
    ) -> None:
        self._devices = devices
        self._members = devices.table.pools
        self._leases = leases
        self.reader = PoolReader(disks, devices.catalogue, policy)
        self.kernel_pools = KernelPools(devices, self.reader, disks.root)
        self.refused = RefusedMembers(devices.catalogue, self.reader)
        self._disks = disks
        self._store = store
        self._wake = asyncio.Event()
        self._alert_until_ns = 0
        self._locks = {kind: asyncio.Lock() for kind in _MARKERS}
        self._last_errors: dict[PoolKind, str] = {}
        self._suspended: Collection[Pool] = ()
        self._members.unscanned_kinds.update(_MARKERS, [PoolKind.BTRFS])
        self._members.is_used = lambda resource: any(
            map(leases.uses.seems_used, devices.entries.devices_keeping(resource))
        )

    def poll_quickly(self) -> None:
        """Poll more often for a moment."""
        if boot_ns() >= self._alert_until_ns:
            self._wake.set()
        self._alert_until_ns = boot_ns() + _ALERT_NS

    def is_outdated(self, pool: Pool) -> bool:
        """True for a ZFS pool that is suspended here, and whose lease has gone.

        Another node may have run it since. Its old writes would destroy that work, so it must get no disk again.
        """
        held = self._leases.get(pool.resource)
        return pool in self._suspended and (held is None or not held.state.live)

    def on_use_ended(self, dev: DevNum) -> None:
        """Handle the end of the last use of a device."""
        known = self._devices.known.get(dev)
        if known is not None and self._members.get(known.device) is not None:
            self.poll_quickly()
        if self._members.running.get(PoolKind.BTRFS):
            self._scan_btrfs()

    async def run(self) -> None:
        """Scan periodically until it is cancelled."""
        while True:
            await wait_until(next_tick(_SOON_S if boot_ns() < self._alert_until_ns else ROUND_S), self._wake)
            self._wake.clear()
            await self.scan()

    async def scan(self) -> None:
        """Scan all drivers once. Raises nothing."""
        self._scan_btrfs()
        if (
            self._devices.table.leases
            or self._members.unscanned_kinds
            or any(self._members.running.values())
            or self._has_zfs()
        ):
            # Otherwise no member is leased, and no pool suspended.
            await asyncio.gather(*map(self._scan_driver, _MARKERS))

    async def find_zfs_disks(self) -> None:
        """Note the disks of each imported pool, which sysfs does not show. Without an answer, the last list stays."""
        if not self._has_zfs():
            return
        with contextlib.suppress(OSError, ValueError, EnforcerError):
            configs = await self.reader.imported_pools()
            listed, _ = await self._disks.ask(_LISTING_WAIT, PoolKind.ZFS, partial(self._resolve, configs))
            by_pool: dict[Pool, set[DevNum]] = {}
            for dev, pools in listed.items():
                for pool in pools:
                    by_pool.setdefault(pool, set()).add(dev)
            self._members.zfs_disks = list(by_pool.values())

    def _has_zfs(self) -> bool:
        return (self._disks.root / _MARKERS[PoolKind.ZFS]).exists()

    def _scan_btrfs(self) -> None:
        try:
            self._set_running(PoolKind.BTRFS, self.kernel_pools.mounted_btrfs() if self._leases.pool_leases() else ())
        except EnforcerError as error:
            self._warn(PoolKind.BTRFS, error)
        else:
            if self._store.adopted:
                self._members.unscanned_kinds.discard(PoolKind.BTRFS)

    def _set_running(self, kind: PoolKind, pools: Collection[Pool]) -> None:
        ended = self._members.running.get(kind, frozenset()).difference(pools)
        self._members.running[kind] = frozenset(pools)
        if ended:
            self._leases.releaser.schedule_check(pool.resource for pool in ended)

    def _warn(self, kind: PoolKind, error: Exception) -> None:
        if self._last_errors.get(kind) != str(error):
            log.warning("the pools of %s cannot be listed, so their leases are kept: %s", kind, error)
        self._last_errors[kind] = str(error)

    async def _scan_driver(self, kind: PoolKind) -> None:
        async with self._locks[kind]:
            adopted = self._store.adopted
            before = [member for member in self._members.all() if member.kind is kind]
            # Before the scan: a process that ends later may have started a pool that the scan has missed.
            active = {member.requester for member in before if member.requester and _is_active(member.requester)}
            try:
                loaded = (self._disks.root / _MARKERS[kind]).exists()
                snapshot = (
                    await (self._scan_md() if kind is PoolKind.MD else self._scan_zfs())
                    if loaded
                    else _DriverSnapshot()
                )
                self._reconcile(kind, snapshot, before, active)
            except TimeoutError:
                return  # an import or an export has ZFS's lock
            except (OSError, ValueError, EnforcerError) as error:
                self._warn(kind, error)
                return
            self._last_errors.pop(kind, None)
            if adopted:
                self._members.unscanned_kinds.discard(kind)

    async def _scan_md(self) -> _DriverSnapshot:
        arrays = await self._disks.ask(_LISTING_WAIT, PoolKind.MD, partial(md.members, self._disks.root))
        devices = self._leased(arrays)
        snapshot = _DriverSnapshot()
        labels = await asyncio.gather(*(self._label_pools(device, PoolKind.MD) for device in devices))
        for device, labelled in zip(devices, labels, strict=True):
            # A label at the end of a disk is not found once the LUN has grown.
            pools = labelled or frozenset(filter(None, [arrays[device.dev]]))
            if labelled is None and not pools:
                snapshot.unread.add(device.dev)
            else:
                snapshot.members.append(self._member(device, PoolKind.MD, pools))
                snapshot.pools |= snapshot.members[-1].pools
        return snapshot

    async def _scan_zfs(self) -> _DriverSnapshot:
        configs = await self.reader.imported_pools()
        snapshot = _DriverSnapshot(
            paths={(each.pool, path) for each in configs.values() if each.pool for path in each.disks}
        )
        listed, suspended = await self._disks.ask(_LISTING_WAIT, PoolKind.ZFS, partial(self._resolve, configs))
        self._suspended = suspended
        devices = self._leased(listed)
        labels = await asyncio.gather(*(self._label_pools(each, PoolKind.ZFS, listed[each.dev]) for each in devices))
        found = set[Pool]()
        for device, pools in zip(devices, labels, strict=True):
            for pool, path in listed[device.dev].items():
                if pool in (pools or ()):  # the path of a missing disk may lead to another one by now
                    found.add(pool)
                    snapshot.members.append(replace(self._member(device, PoolKind.ZFS, frozenset({pool})), path=path))
        switched_off = found.difference(*(member.pools for member in snapshot.members))
        snapshot.pools = {each.pool for each in configs.values() if each.pool} - switched_off
        return snapshot

    def _resolve(self, configs: Mapping[bytes, ZfsConfig]) -> tuple[dict[DevNum, dict[Pool, bytes]], set[Pool]]:
        """Find the pools that list each device, with its path there; and the pools that are suspended."""
        listed: dict[DevNum, dict[Pool, bytes]] = {}
        pools = {name: config.pool for name, config in configs.items() if config.pool is not None}
        for name, pool in pools.items():
            for path in configs[name].disks:
                for dev in mounts.device_at(self._disks.root, path):
                    listed.setdefault(dev, {})[pool] = path
        return listed, {pool for name, pool in pools.items() if self._disks.zfs.is_suspended(name)}

    def _leased(self, numbers: Collection[DevNum]) -> list[Device]:
        guarded = (self._devices.known[dev].device for dev in numbers if self.reader.is_guarded(dev))
        return list(filter(self._members.is_leased, guarded))

    async def _label_pools(
        self, device: Device, kind: PoolKind, expected: Collection[Pool] = ()
    ) -> frozenset[Pool] | None:
        """The pools in a member's label; None if it is unreadable. It is read once while the driver has the disk."""
        member = self._members.get(device)
        if member is not None and member.label_pools is not None and (not expected or member.label_pools & {*expected}):
            return member.label_pools
        try:
            return (await self.reader.read_label(device.dev, kind)).pools
        except OSError:
            return None

    def _member(self, device: Device, kind: PoolKind, labelled: frozenset[Pool]) -> PoolMember:
        return PoolMember(device, kind, self.reader.pools_to_lease(device.dev, labelled), label_pools=labelled)

    def _reconcile(
        self, kind: PoolKind, snapshot: _DriverSnapshot, before: list[PoolMember], active: Collection[MemberRequester]
    ) -> None:
        """Bring the members into line with a snapshot. Raises KernelError."""
        self._set_running(kind, snapshot.pools)
        known = {id(member) for member in before}
        seen = {id(self._members.get(member.device)) for member in snapshot.members}
        for member in before:
            if self._members.get(member.device) is member and id(member) not in seen:
                self._update_member(member, _missing_member(member, snapshot, active))
        for found in snapshot.members:
            entered = self._members.get(found.device)
            if entered is None:
                self._devices.entries.put_member(found)
            elif id(entered) in known and entered.requester not in active:  # a later request knows better
                self._update_member(entered, found)

    def _update_member(self, member: PoolMember, now: PoolMember | None) -> None:
        if now is None:
            self._devices.entries.drop_member(member.device)
        elif now != member:
            self._devices.entries.put_member(now)
        if now != member:
            self._leases.releaser.schedule_check((*member.device.resources, *(pool.resource for pool in member.pools)))


def _missing_member(
    member: PoolMember, snapshot: _DriverSnapshot, active: Collection[MemberRequester]
) -> PoolMember | None:
    """Decide what becomes of a member that the scan has not found."""
    listed = any((pool, member.path) in snapshot.paths for pool in member.label_pools or ())
    if member.requester in active or member.device.dev in snapshot.unread or listed:
        return member if member.requester in active else replace(member, requester=None)
    still = member.pools & snapshot.pools
    return replace(member, pools=still, requester=None, label_pools=None, path=b"") if still else None


def _is_active(requester: MemberRequester) -> bool:
    return boot_ns() < requester.until_ns and process_name(requester.pid) == requester.comm
