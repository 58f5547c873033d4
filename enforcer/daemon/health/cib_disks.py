# SPDX-License-Identifier: GPL-2.0-or-later
"""Keep the findings about the CIB's disks up to date.

It uses the reads that the cluster view makes anyway.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from enforcer.cluster.pacemaker.named_devices import NamedDevices, needs_labels
from enforcer.cluster.view import ResolvedDevice
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.base.ticks import tick
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.health.unguarded_disks import DisksWithoutRule
from enforcer.daemon.reporting.check_results import CheckResults
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.findings import Finding

if TYPE_CHECKING:
    from enforcer.cluster.pacemaker.pacemaker_configuration import ManagedResource

_EVERY_S = 63.0  # a multiple of the other loops' periods
_MAX_AGE_S = 300.0  # on sqlite, nothing else may read Pacemaker for a long time
_WAIT_S = 2.0  # a disk may hang


class CibWatch:
    """Watches for disks that Pacemaker's resources use and that no rule names.

    ``locate`` is called in a thread. ``groups(devices)`` reads "vg:NAME" from the labels of these devices.
    """

    def __init__(
        self,
        devices: Devices,
        policy: CurrentPolicy,
        locate: Callable[[str], ResolvedDevice | None],
        groups: Callable[[Sequence[Device]], Awaitable[Mapping[DevNum, str]]],
    ) -> None:
        self._devices = devices
        self._policy = policy
        self._locate = locate
        self._groups = groups
        self._resources: Sequence[ManagedResource] = ()
        self.last_resources: Sequence[ManagedResource] | None = None  # however old
        self._received_s = -math.inf  # clock of the loop
        self._refreshing: asyncio.Task[None] | None = None
        self._results = CheckResults("resource-disk-unguarded", "the disks of Pacemaker's resources")

    @property
    def found(self) -> list[Finding]:
        return self._results.found

    def on_cib_read(self, resources: Sequence[ManagedResource]) -> None:
        """Store the resources from a read of the CIB."""
        self._resources, self._received_s = resources, asyncio.get_running_loop().time()
        self.last_resources = resources

    async def run(self, read_cib: Callable[[], Awaitable[object]]) -> None:
        """Refresh the findings periodically. ``read_cib()`` makes the view read Pacemaker."""
        while True:
            await tick(_EVERY_S)
            since_s = asyncio.get_running_loop().time() - _MAX_AGE_S
            if self._received_s < since_s:
                await read_cib()
            await self.refresh(since_s)

    async def refresh(self, since_s: float) -> None:
        """Bring ``found`` up to date, unless that takes long. A read from before ``since_s`` proves nothing."""
        if self._received_s < since_s:
            self._resources = ()
        if self._refreshing is not None and not self._refreshing.done():  # it may have begun before a change
            await asyncio.wait([self._refreshing], timeout=_WAIT_S / 2)
            if not self._refreshing.done():
                return
        self._refreshing = asyncio.create_task(self._refresh())
        await asyncio.wait([self._refreshing], timeout=_WAIT_S)

    async def stop(self) -> None:
        if self._refreshing is not None:
            self._refreshing.cancel()

    async def _refresh(self) -> None:
        try:
            self._results.replace(await self._find(self._resources) if self._resources else [])
        except Exception as error:  # no CIB may end the daemon
            self._results.fail(error)

    async def named_devices(self, resources: Sequence[ManagedResource]) -> list[Device]:
        """List the devices that the resources name, as far as no other node lists them."""
        _, named = await self._resolve_devices(resources, DisksWithoutRule.unshared_devices)
        return [device for resource in resources for device in named.of_resource(resource)]

    async def _find(self, resources: Sequence[ManagedResource]) -> list[Finding]:
        disks, named = await self._resolve_devices(resources, DisksWithoutRule.label_candidates)
        return await asyncio.to_thread(disks.findings, named)

    async def _resolve_devices(
        self, resources: Sequence[ManagedResource], to_read: Callable[[DisksWithoutRule], list[Device]]
    ) -> tuple[DisksWithoutRule, NamedDevices]:
        policy, known = self._policy.now, dict(self._devices.known)
        paths = {path for each in resources for path in each.devices}

        def resolve() -> tuple[DisksWithoutRule, dict[str, Device], list[Device]]:
            disks = DisksWithoutRule(policy, known, alone=self._devices.other_nodes.alone)
            sites = {path: self._locate(path) for path in paths}
            found = {path: known[site.dev].own for path, site in sites.items() if site and site.dev in known}
            return disks, found, to_read(disks) if needs_labels(resources, found) else []

        disks, found, unread = await asyncio.to_thread(resolve)
        labels = await self._groups(unread)
        devices = (each.own for each in known.values())
        return disks, await asyncio.to_thread(NamedDevices, resources, devices, found, labels)
