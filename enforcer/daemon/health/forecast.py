# SPDX-License-Identifier: GPL-2.0-or-later
"""Check for what works now but is about to fail: the next boot, and this node's certificates."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from enforcer.boot.fstab.check import SiteSettings, early_uses, needs_lease, unreadable_finding
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.base.ticks import tick
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.health.dump_target import leased_targets
from enforcer.daemon.reporting.check_results import CheckResults
from enforcer.model.disks.resource import DevNum
from enforcer.model.findings import Finding
from enforcer.policy.rules import Policy

_EVERY_S = 63.0  # a multiple of the other loops' periods
_WAIT_S = 2.0  # the disk of the files may hang


class Forecast:
    """Checks the next boot and the certificates.

    One check runs at a time, in a thread. ``certificates()`` reads files.
    """

    def __init__(
        self,
        root: Path,
        site: SiteSettings,
        devices: Catalogue,
        policy: CurrentPolicy,
        certificates: Callable[[], Iterable[Finding]],
    ) -> None:
        self._root = root
        self._site = site
        self._devices = devices
        self._policy = policy
        self._certificates = certificates
        self._checking: asyncio.Future[None] | None = None
        self._results = CheckResults("boot-unmounted", "the next boot and the certificates")

    @property
    def found(self) -> list[Finding]:
        return self._results.found

    async def run(self) -> None:
        while True:
            await self.refresh()
            await tick(_EVERY_S)

    async def refresh(self) -> None:
        """Bring ``found`` up to date, unless that takes long."""
        if self._checking is not None and not self._checking.done():  # it may have begun before an edit
            await asyncio.wait([self._checking], timeout=_WAIT_S / 2)
            if not self._checking.done():
                return
        loop = asyncio.get_running_loop()
        self._checking = loop.run_in_executor(None, self._check, self._policy.now, dict(self._devices.known))
        await asyncio.wait([self._checking], timeout=_WAIT_S)

    def _check(self, policy: Policy, known: Mapping[DevNum, KnownDevice]) -> None:
        try:
            uses = early_uses(
                self._root,
                self._site,
                [each.device for each in known.values()],
                lambda device, line: needs_lease(policy, known[device.dev].guarding, line),
            )
            found = [*(use.finding() for use in uses), *leased_targets(self._root), *self._certificates()]
        except OSError as error:
            found = [unreadable_finding(error), *self._certificates()]
        except Exception as error:  # no file may end the daemon
            self._results.fail(error)
            return
        self._results.replace(found)
