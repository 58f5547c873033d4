# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps the findings about the disks of the CIB up to date, from the looks that the view takes anyway."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from enforcer.cluster.pacemaker.named_devices import NamedDevices, needs_labels
from enforcer.cluster.view import Site
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.base.ticks import tick
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.health.without_rule import WithoutRule
from enforcer.daemon.reporting.look_results import LookResults
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.findings import Finding

if TYPE_CHECKING:
    from enforcer.cluster.pacemaker.pacemaker_configuration import Managed

_EVERY_S = 63.0  # a multiple of the other loops' periods
_OLDEST_S = 300.0  # on sqlite, nothing else may read Pacemaker for a long time
_WAIT_S = 2.0  # a disk may hang


class CibWatch:
    """``locate`` is called in a thread. ``groups(devices)`` reads "vg:NAME" from the labels of these devices."""

    def __init__(
        self,
        devices: Devices,
        policy: CurrentPolicy,
        locate: Callable[[str], Site | None],
        groups: Callable[[Sequence[Device]], Awaitable[Mapping[DevNum, str]]],
    ) -> None:
        self._devices = devices
        self._policy = policy
        self._locate = locate
        self._groups = groups
        self._resources: Sequence[Managed] = ()
        self.last_heard: Sequence[Managed] | None = None  # however old
        self._heard_s = -math.inf  # clock of the loop
        self._looking: asyncio.Task[None] | None = None
        self._results = LookResults("resource-disk-unguarded", "the disks of Pacemaker's resources")

    @property
    def found(self) -> list[Finding]:
        return self._results.found

    def hear(self, resources: Sequence[Managed]) -> None:
        """Take note of a read of the CIB."""
        self._resources, self._heard_s = resources, asyncio.get_running_loop().time()
        self.last_heard = resources

    async def run(self, ask: Callable[[], Awaitable[object]]) -> None:
        """For ever. ``ask()`` makes the view read Pacemaker."""
        while True:
            await tick(_EVERY_S)
            since_s = asyncio.get_running_loop().time() - _OLDEST_S
            if self._heard_s < since_s:
                await ask()
            await self.look(since_s)

    async def look(self, since_s: float) -> None:
        """Bring ``found`` up to date, unless that takes long. A read from before ``since_s`` proves nothing."""
        if self._heard_s < since_s:
            self._resources = ()
        if self._looking is not None and not self._looking.done():  # it may have begun before a change
            await asyncio.wait([self._looking], timeout=_WAIT_S / 2)
            if not self._looking.done():
                return
        self._looking = asyncio.create_task(self._look())
        await asyncio.wait([self._looking], timeout=_WAIT_S)

    async def stop(self) -> None:
        if self._looking is not None:
            self._looking.cancel()

    async def _look(self) -> None:
        try:
            self._results.replace(await self._find(self._resources) if self._resources else [])
        except Exception as error:  # no CIB may end the daemon
            self._results.fail(error)

    async def named(self, resources: Sequence[Managed]) -> list[Device]:
        """List the devices that the resources name, as far as no other node lists them."""
        _, named = await self._name(resources, WithoutRule.unshared)
        return [device for resource in resources for device in named.of(resource)]

    async def _find(self, resources: Sequence[Managed]) -> list[Finding]:
        disks, named = await self._name(resources, WithoutRule.may_have_labels)
        return await asyncio.to_thread(disks.findings, named)

    async def _name(
        self, resources: Sequence[Managed], to_read: Callable[[WithoutRule], list[Device]]
    ) -> tuple[WithoutRule, NamedDevices]:
        policy, known = self._policy.now, dict(self._devices.known)
        paths = {path for each in resources for path in each.devices}

        def look() -> tuple[WithoutRule, dict[str, Device], list[Device]]:
            disks = WithoutRule(policy, known, alone=self._devices.other_nodes.alone)
            sites = {path: self._locate(path) for path in paths}
            found = {path: known[site.dev].own for path, site in sites.items() if site and site.dev in known}
            return disks, found, to_read(disks) if needs_labels(resources, found) else []

        disks, found, unread = await asyncio.to_thread(look)
        labels = await self._groups(unread)
        devices = (each.own for each in known.values())
        return disks, await asyncio.to_thread(NamedDevices, resources, devices, found, labels)
