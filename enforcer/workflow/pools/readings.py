# SPDX-License-Identifier: GPL-2.0-or-later
"""The readings that the requests and the watch share. Each waits in a thread, for a limited time."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from enforcer.model.pools import Pool, PoolKind
from enforcer.model.resource import DevNum
from enforcer.storage.disk_access import DiskAccess, Patience
from enforcer.storage.pools.labels import Label, read_label
from enforcer.storage.pools.zfs import Config
from enforcer.workflow.current_policy import CurrentPolicy
from enforcer.workflow.disks.catalogue import KnownDevices

_LABEL = Patience(4.0, at_once=2)
_ZFS = Patience(4.0, at_once=2)


class PoolReadings:
    """Methods that read raise OSError, which TimeoutError is too. Those that ask ZFS also raise ValueError."""

    def __init__(self, disks: DiskAccess, devices: KnownDevices, policy: CurrentPolicy) -> None:
        self._disks = disks
        self._imported = disks.zfs
        self._devices = devices
        self._policy = policy

    async def label(self, dev: DevNum, kind: PoolKind) -> Label:
        return await self._disks.ask(_LABEL, dev, partial(read_label, self._disks, dev, kind))

    async def imported(self) -> dict[bytes, Config]:
        """The ZFS pools of this node, by name, without their auxiliary disks."""
        return await self._disks.ask(_ZFS, "all", self._imported.all)

    async def whole(self, name: bytes) -> Config:
        """One pool with its auxiliary disks."""
        return await self._disks.ask(_ZFS, name, partial(self._imported.whole, name))

    def is_guarded(self, dev: DevNum) -> bool:
        known = self._devices.known.get(dev)
        return known is not None and known.guarding.guarded

    def is_on(self, dev: DevNum) -> bool:
        """False if the rule that guards a device switches the leases of pools off."""
        known = self._devices.known.get(dev)
        rule = self._policy.now.rule(known.guarding.rule) if known is not None and known.guarding.rule else None
        return rule is None or rule.pool_lease

    def needed(self, dev: DevNum, pools: Iterable[Pool]) -> frozenset[Pool]:
        """These pools, or none if the device's rule switches their leases off."""
        return frozenset(pools) if self.is_on(dev) else frozenset()
