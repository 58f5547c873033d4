# SPDX-License-Identifier: GPL-2.0-or-later
"""Looks for what works now and is about to fail: the next boot, and the certificates in this node's files."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from enforcer.boot.fstab.check import Site, early_uses, needs_lease, unchecked
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.base.ticks import tick
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.known import Known
from enforcer.daemon.health.dump_target import leased_targets
from enforcer.daemon.reporting.look_results import LookResults
from enforcer.model.disks.resource import DevNum
from enforcer.model.findings import Finding
from enforcer.policy.rules import Policy

_EVERY_S = 63.0  # a multiple of the other loops' periods
_WAIT_S = 2.0  # the disk of the files may hang


class Forecast:
    """One look runs at a time, in a thread. ``certificates()`` reads files."""

    def __init__(
        self,
        root: Path,
        site: Site,
        devices: Devices,
        policy: CurrentPolicy,
        certificates: Callable[[], Iterable[Finding]],
    ) -> None:
        self._root = root
        self._site = site
        self._devices = devices
        self._policy = policy
        self._certificates = certificates
        self._looking: asyncio.Future[None] | None = None
        self._results = LookResults("boot-unmounted", "the next boot and the certificates")

    @property
    def found(self) -> list[Finding]:
        return self._results.found

    async def run(self) -> None:
        while True:
            await self.look()
            await tick(_EVERY_S)

    async def look(self) -> None:
        """Bring ``found`` up to date, unless that takes long."""
        if self._looking is not None and not self._looking.done():  # it may have begun before an edit
            await asyncio.wait([self._looking], timeout=_WAIT_S / 2)
            if not self._looking.done():
                return
        loop = asyncio.get_running_loop()
        self._looking = loop.run_in_executor(None, self._look, self._policy.now, dict(self._devices.known))
        await asyncio.wait([self._looking], timeout=_WAIT_S)

    def _look(self, policy: Policy, known: Mapping[DevNum, Known]) -> None:
        try:
            uses = early_uses(
                self._root,
                self._site,
                [each.device for each in known.values()],
                lambda device, line: needs_lease(policy, known[device.dev].guarding, line),
            )
            found = [*(use.finding() for use in uses), *leased_targets(self._root), *self._certificates()]
        except OSError as error:
            found = [unchecked(error), *self._certificates()]
        except Exception as error:  # no file may end the daemon
            self._results.fail(error)
            return
        self._results.replace(found)
