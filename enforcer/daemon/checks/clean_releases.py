# SPDX-License-Identifier: GPL-2.0-or-later
"""Releases leases in the store, and passes the records of clean releases from one holder to the next.

A grant takes the record out of the store, so it cannot outlive a holder that crashes. A release writes a new one if a
filesystem was mounted under the lease and the disk now calls it unmounted. If nothing was permitted under the lease,
the old record goes back.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

from enforcer.daemon.checks.joint_releases import JointReleases
from enforcer.daemon.devices.devices import Devices
from enforcer.model.clean_release import CleanRelease, Release
from enforcer.model.disks.disk_content import is_content_name
from enforcer.model.disks.resource import Device, DevNum, Mode, ResourceId, UseKind
from enforcer.model.lease import Denied, Granted, Lease, LeaseStatus
from enforcer.model.request_clock import own_timeouts
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.lvm.tables import is_internal
from enforcer.storage.marks import medium, recovery
from enforcer.storage.marks.marks import Mark
from enforcer.stores.exclusion import touched_clean_releases
from enforcer.stores.interface import KeepsCleanReleases, LeaseStore
from enforcer.util.errors import EnforcerError, LeaseLost

log = logging.getLogger(__name__)
STATE_WAIT = WaitPolicy(4.0)  # then the lease goes without a record, because another node may wait for it
_CONFIRM_S = 2.0


class CleanReleases:
    """The clean-release records of one node.

    Methods run on the daemon's loop, except :meth:`marks`.
    """

    def __init__(self, store: LeaseStore, devices: Devices, disks: DiskAccess) -> None:
        self._store, self._devices, self._disks = store, devices, disks
        self._joint = JointReleases(store) if isinstance(store, KeepsCleanReleases) else None
        self._previous: dict[ResourceId, CleanRelease] = {}  # of leases under which nothing was permitted yet
        self._mounted: set[ResourceId] = set()
        self._read_only: set[ResourceId] = set()  # whose record a reader keeps
        self._unanswered: dict[ResourceId, int] = {}  # the token of each release that was sent
        self._changed: dict[CleanRelease, str] = {}  # records that their disks contradict, with a warning or ""

    def on_grant(self, outcome: Granted) -> None:
        """Keep the records that came with a grant."""
        for lease in (lease for lease in outcome.leases if lease.resource in self._unanswered):
            self._forget(lease.resource)  # that release may have arrived, and another node may have come and gone
        for lease in (lease for lease in outcome.leases if outcome.fresh and lease.resource in self._read_only):
            # A reader that lost its lease has kept the record of an older state.
            self._previous.pop(lease.resource, None)
        self._previous.update((record.resource, record) for record in outcome.clean_before)
        self._read_only.update(lease.resource for lease in outcome.leases if lease.mode is Mode.PR)

    def on_use(self, leases: Collection[Lease], kind: str) -> None:
        """Record that a use starts under these leases.

        A reader changes nothing, so its release returns the old record.
        """
        leases = [lease for lease in leases if lease.mode is not Mode.PR]
        for record in touched_clean_releases(self._previous.values(), leases):
            del self._previous[record.resource]
        if kind == UseKind.MOUNT:
            self._mounted.update(lease.resource for lease in leases)

    def marks(self, device: Device, head: bytes) -> tuple[Mark, ...]:
        """Compare the first bytes of a device with its record."""
        records = [self._previous.get(resource) for resource in device.resources]
        if not records or records[0] is None or None in records or not self._is_lowest(device):
            return ()
        now, before = recovery.parse_state(head), recovery.recorded_state(records[0])
        found = recovery.find_marks(now, records[0], device.path)
        if now and before and now.uuid == before.uuid and now != before:
            since = f"{records[0].node} unmounted it at {records[0].at} ({before.mounts} mounts then, {now.mounts} now)"
            # Two copies of a template have one content name until a write has told them apart.
            is_copy = is_content_name(records[0].resource.lun) and now.mounted_s <= before.mounted_s
            warning = f"{device.name} was changed outside the cluster since {since}"
            self._changed[records[0]] = "" if found or is_copy else warning
        return tuple(replace(mark, pulse=head[: recovery.HEAD_BYTES]) for mark in found)  # only a copy is watched

    async def confirm(self, leases: Collection[Lease]) -> Denied | None:
        """Warn of the changes that :meth:`marks` has found, if these leases still stand. Otherwise refuse the use.

        A request may be held up until its node is taken over. It then reads what the next holder has written.
        """
        changed = [lease for lease in leases if self._previous.get(lease.resource) in self._changed]
        for lease in changed:
            warning = self._changed.pop(self._previous[lease.resource], "") if lease.resource in self._previous else ""
            try:
                with own_timeouts():  # the request goes on without an answer
                    async with asyncio.timeout(_CONFIRM_S):
                        stored = [held.lease for held in await self._store.leases(lease.resource.lun)]
            except (EnforcerError, TimeoutError):
                log.info("%s has changed since its last release, perhaps under another node's lease", lease.resource)
                continue
            if (lease.resource, lease.token) not in ((each.resource, each.token) for each in stored):
                self._forget(lease.resource)
                return Denied(LeaseStatus.UNKNOWN, "its lease has gone meanwhile", remedy="try again")
            if warning:
                log.warning("%s", warning)
        return None

    async def release(
        self, lease: Lease, *, unused: bool, wait_for: Callable[[Awaitable[None]], Awaitable[None]] = lambda call: call
    ) -> None:
        """Release the lease, with a record if there is one. Raises as ``LeaseStore.release`` does.

        ``unused``: the kernel has let nothing pass under it. ``wait_for`` is given the call of the store.
        """
        resource = lease.resource
        if self._unanswered.get(resource, lease.token) != lease.token:
            self._forget(resource)  # a late grant was picked up, and another node may have come and gone before it
        record = self._previous.get(resource)
        if self._joint and not (unused or lease.mode is Mode.PR):
            record = await self._build_record(lease)
        self._unanswered[resource] = lease.token
        try:
            if self._joint:
                await wait_for(self._joint.release(Release(resource, lease.token, record)))
            else:
                await wait_for(self._store.release(frozenset({resource}), lease.token))
        except LeaseLost:
            self._forget(resource)
            raise
        self._forget(resource)  # not if the store was silent: the next try brings the record again

    def drop(self, resource: ResourceId) -> None:
        """Forget a lease that goes while its disk is in use. It must leave no record."""
        self._forget(resource)

    def _forget(self, resource: ResourceId) -> None:
        if record := self._previous.pop(resource, None):
            self._changed.pop(record, None)
        self._mounted.discard(resource)
        self._read_only.discard(resource)
        self._unanswered.pop(resource, None)

    async def clear(self, resources: Collection[ResourceId]) -> bool:
        """Delete the records of these resources. False if there was none. Raises StoreUnavailable."""
        here = [record for resource in resources if (record := self._previous.pop(resource, None))]
        return (
            isinstance(self._store, KeepsCleanReleases) and await self._store.clear_clean_releases(resources)
        ) or bool(here)

    async def _build_record(self, lease: Lease) -> CleanRelease | None:
        """Build a record from the state on the disk.

        It returns None if anything is uncertain, because a wrong record refuses a legitimate takeover.
        """
        mounted = lease.resource in self._mounted or lease.facts.get("kind") == UseKind.MOUNT
        if not mounted or lease.mode is not Mode.EX or lease.handover is not None:
            return None
        known = filter(None, map(self._devices.known.get, self._devices.entries.devices_keeping(lease.resource)))
        paths = [each.device for each in known if lease.resource in each.device.resources]
        paths = [device for device in paths if not is_internal(device)]
        paths = sorted(filter(self._is_lowest, paths), key=lambda device: len(device.below), reverse=True)
        try:
            read = partial(self._read_state, [device.dev for device in paths])
            state = await self._disks.ask(STATE_WAIT, paths[0].dev, read) if paths else None
        except TimeoutError:
            return None
        if state is None or state.needs_recovery:
            return None
        at = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        return CleanRelease(lease.resource, lease.holder.node, at, str(state), lease.extents)

    def _read_state(self, paths: Iterable[DevNum]) -> recovery.Ext4MountState | None:
        for dev in paths:
            try:
                with medium.open_medium(self._disks, dev) as disk:
                    return recovery.parse_state(disk.read(0, recovery.HEAD_BYTES))
            except (OSError, EnforcerError):
                continue
        return None

    def _is_lowest(self, device: Device) -> bool:
        """False for a map such as LUKS on a device of the same lease: the next holder reads below it."""
        below = filter(None, map(self._devices.known.get, device.below))
        return bool(device.carrier) or not any(each.device.resources == device.resources for each in below)
