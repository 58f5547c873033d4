# SPDX-License-Identifier: GPL-2.0-or-later
"""Scans /proc for the uses that began before the kernel counted, and that its counts lack."""

from __future__ import annotations

import asyncio
import logging

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.older_uses import OlderUseState
from enforcer.daemon.usage.counts import UseCounts
from enforcer.daemon.usage.scans import UsageScanner, UsageScanResult
from enforcer.model.disks.resource import ResourceId
from enforcer.storage.disk_access import DiskAccess
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
SCAN_TIMEOUT_S = 5.0


class UncountedUses:
    """Starts the scans of the rounds. A scan reads all of /proc, so it is made only if it is wanted."""

    def __init__(self, devices: Devices, counts: UseCounts, disks: DiskAccess) -> None:
        self._devices, self._counts, self._disks = devices, counts, disks
        self._scan_task: asyncio.Task[UsageScanResult] | None = None
        self._has_scanned = False
        self._older = devices.uses.older
        self._older.start(disks.is_open)
        self._scans = UsageScanner(self._older, counts, devices.uses.describe_use)
        self.needs_scan = True

    def request_scan(self) -> None:
        """Request a scan, because an uncounted use may have been missed, or may have ended."""
        self.needs_scan = True

    def may_be_written(self, resource: ResourceId) -> bool:
        """Return True if something may write to a resource now, even a use that no scan has found yet."""
        inside = self._devices.catalogue.numbers_inside(resource)
        return any(self._older.may_write(dev) or any(self._counts.writer_counts(dev)) for dev in inside)

    def request_scan_for_hidden(self) -> None:
        """Request a scan if the counted files have gone that may have hidden an older use.

        A release scans by itself.
        """
        self.needs_scan |= not self._has_scanned
        for dev in self._older.devices_in(OlderUseState.UNKNOWN, OlderUseState.HIDDEN):
            known = self._devices.known.get(dev)
            if not self._has_scanned:
                self._older.state(dev)  # once it is closed, the slow scan cannot report a use that has ended
            elif known is None:
                self._older.record_not_found(dev, boot_ns())
            elif known.may_be_lost or (
                known.guarding.guarded and not self._devices.table.covering_leases(known.device)
            ):
                self.needs_scan |= not self._counts.is_busy(dev) and self._older.may_write(dev)

    async def scan(self) -> None:
        """Scan now, for at most ``SCAN_TIMEOUT_S``. A longer scan goes on, and records what it finds.

        Every use that begins now is counted. So once a scan has ended, nothing is unseen, however long the next one
        takes. On a node with many open files, each may take a minute.
        """
        self.needs_scan, late = False, self._scan_task is not None
        self._devices.uses.first_scan_pending = not self._has_scanned
        if self._scan_task is None:
            self._scan_task = asyncio.create_task(self._scans.run(self._disks))
        await asyncio.wait({self._scan_task}, timeout=0 if late else SCAN_TIMEOUT_S)
        if not self._scan_task.done():
            self.needs_scan = True
            if not (late or self._has_scanned):
                log.warning(
                    "a scan of all processes takes longer than %g s; open disks keep their leases", SCAN_TIMEOUT_S
                )
            return
        task, self._scan_task = self._scan_task, None
        self.needs_scan |= task.result().unsettled
        self._has_scanned = True
        self._devices.uses.first_scan_pending = False
