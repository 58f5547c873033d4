# SPDX-License-Identifier: GPL-2.0-or-later
"""The reads of pools that the requests and the watch share. Each runs in a thread, with a timeout."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.model.disks.concurrent_calls import all_answers
from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.request_clock import own_timeouts
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.pools import btrfs, md
from enforcer.storage.pools.labels import PoolLabel, is_luks, read_generation, read_label
from enforcer.storage.pools.zfs import ZfsConfig
from enforcer.storage.sysfs import Unreadable

_LABEL_WAIT = WaitPolicy(4.0, max_threads=2, step="the pool label of {}")
_ZFS_WAIT = WaitPolicy(4.0, max_threads=2, step="ZFS")


class PoolReader:
    """Reads the labels and the state of pools.

    Methods that read raise OSError, which includes TimeoutError. Those that ask ZFS also raise ValueError.
    """

    def __init__(self, disks: DiskAccess, devices: Catalogue, policy: CurrentPolicy) -> None:
        self._disks = disks
        self._imported = disks.zfs
        self._devices = devices
        self._policy = policy

    async def read_label(self, dev: DevNum, kind: PoolKind) -> PoolLabel:
        return await self._disks.ask(_LABEL_WAIT, dev, partial(read_label, self._disks, dev, kind))

    async def is_older(self, dev: DevNum, member: DevNum, pool: Pool) -> bool:
        """Return True if the labels prove that a disk has missed updates of a member. Raises nothing."""
        try:  # the member first: if another node runs the pool, both go on counting
            new = await self._disks.ask(_LABEL_WAIT, member, partial(read_generation, self._disks, member, pool))
            old = await self._disks.ask(_LABEL_WAIT, dev, partial(read_generation, self._disks, dev, pool))
        except OSError:
            return False
        return old is not None and new is not None and old.is_older_than(new)

    async def has_pool_label(self, resource: ResourceId, pool: Pool) -> bool | None:
        """Return True if a device in a resource has the pool's label, None if unknown. Raises nothing."""
        inside = self._devices_inside(resource)
        paths = {dev for device in inside if device.carrier for dev in device.below}  # their map answers for them
        answers = await all_answers(self._has_label(each.dev, pool) for each in inside if each.dev not in paths)
        return any(answers) or (None if None in answers or not answers else False)

    async def has_left(self, resource: ResourceId, pool: Pool) -> bool:
        """Return True if a member has certainly lost its label. Raises nothing.

        A closed LUKS only hides the label.
        """
        if await self.has_pool_label(resource, pool) is not False:
            return False
        tops = [device.dev for device in self._devices_inside(resource) if not self._devices.above(device.dev)]
        try:
            return not any(
                [await self._disks.ask(_LABEL_WAIT, dev, partial(is_luks, self._disks, dev)) for dev in tops]
            )
        except OSError:
            return False

    def _devices_inside(self, resource: ResourceId) -> list[Device]:
        overlapping = (self._devices.known[dev].device for dev in self._devices.overlapping(resource))
        return [device for device in overlapping if any(resource in r.with_ancestors() for r in device.resources)]

    async def _has_label(self, dev: DevNum, pool: Pool) -> bool | None:
        try:
            with own_timeouts():  # a dead disk of another pool must not use up the caller's time
                return self.has_pool_leases(dev) and pool in (await self.read_label(dev, pool.kind)).pools
        except OSError:
            return None

    async def imported_pools(self) -> dict[bytes, ZfsConfig]:
        """The ZFS pools of this node, by name, without their auxiliary disks."""
        return await self._disks.ask(_ZFS_WAIT, "all", self._imported.configs)

    async def full_config(self, name: bytes) -> ZfsConfig:
        """Return the configuration of one pool, with its auxiliary disks."""
        return await self._disks.ask(_ZFS_WAIT, name, partial(self._imported.full_config, name))

    def is_mounted(self, pool: Pool) -> bool:
        """Return True if a pool is a btrfs or an md array that the kernel lists now. Raises nothing."""
        try:
            if pool.kind is PoolKind.MD:
                return md.is_listed(self._disks.root, pool)
            return pool.kind is PoolKind.BTRFS and btrfs.is_mounted(self._disks.root, pool)
        except Unreadable:
            return False

    def is_guarded(self, dev: DevNum) -> bool:
        known = self._devices.known.get(dev)
        return known is not None and known.guarding.guarded

    def has_pool_leases(self, dev: DevNum) -> bool:
        """False if the rule that guards a device switches the leases of pools off."""
        known = self._devices.known.get(dev)
        rule = self._policy.now.rule(known.guarding.rule) if known is not None and known.guarding.rule else None
        return rule is None or rule.pool_lease

    def any_has_pool_leases(self, devices: Iterable[DevNum]) -> bool:
        """False if some of these are guarded, and the rules of all those switch the leases of pools off."""
        guarded = list(filter(self.is_guarded, devices))
        return not guarded or any(map(self.has_pool_leases, guarded))

    def pools_to_lease(self, dev: DevNum, pools: Iterable[Pool]) -> frozenset[Pool]:
        """Return these pools, or none if the device's rule switches their leases off."""
        return frozenset(pools) if self.has_pool_leases(dev) else frozenset()
