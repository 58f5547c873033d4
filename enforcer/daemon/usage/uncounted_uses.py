# SPDX-License-Identifier: GPL-2.0-or-later
"""Uses that the kernel's counts do not know, because they began before it counted. They are looked for in /proc."""

from __future__ import annotations

import asyncio
import logging

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.older_uses import State
from enforcer.daemon.usage.counts import Uses
from enforcer.daemon.usage.scans import Scan, Scans
from enforcer.model.disks.resource import ResourceId
from enforcer.storage.disk_access import DiskAccess
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
LOOK_S = 5.0


class UncountedUses:
    """Starts the scans of the rounds. A scan reads all of /proc, so it is made only if it is wanted."""

    def __init__(self, devices: Devices, counts: Uses, disks: DiskAccess) -> None:
        self._devices, self._counts, self._disks = devices, counts, disks
        self._look: asyncio.Task[Scan] | None = None
        self._looked = False
        self._older = devices.uses.older
        self._older.begin(disks.is_open)
        self._scans = Scans(self._older, counts, devices.uses.use_of)
        self.wanted = True

    def look_again(self) -> None:
        """There may be such uses that nobody has looked for, or one of them may have ended."""
        self.wanted = True

    def may_be_written(self, resource: ResourceId) -> bool:
        """Tell whether something may write to a resource now, also a use that no look has found yet."""
        inside = self._devices.catalogue.numbers_inside(resource)
        return any(self._older.may_write(dev) or any(self._counts.writing(dev)) for dev in inside)

    def look_for_hidden(self) -> None:
        """Want a look if the counted files have gone that may have hidden an older use. A release looks by itself."""
        self.wanted |= not self._looked
        for dev in self._older.all_in(State.UNKNOWN, State.HIDDEN):
            known = self._devices.known.get(dev)
            if not self._looked:
                self._older.state(dev)  # once it is closed, the slow scan cannot report a use that has ended
            elif known is None:
                self._older.not_found(dev, boot_ns())
            elif known.may_be_lost or (known.guarding.guarded and not self._devices.table.covering(known.device)):
                self.wanted |= not self._counts.busy(dev) and self._older.may_write(dev)

    async def find(self) -> None:
        """Look now, for at most ``LOOK_S``. A longer look goes on, and notes what it finds.

        Whatever begins now is counted. So once a look has ended, nothing is unseen, however long the next one takes.
        On a node with many open files, each may take a minute.
        """
        self.wanted, late = False, self._look is not None
        self._devices.uses.unseen = not self._looked
        if self._look is None:
            self._look = asyncio.create_task(self._scans.run(self._disks))
        await asyncio.wait({self._look}, timeout=0 if late else LOOK_S)
        if not self._look.done():
            self.wanted = True
            if not (late or self._looked):
                log.warning("a scan of all processes takes longer than %g s; open disks keep their leases", LOOK_S)
            return
        look, self._look = self._look, None
        self.wanted |= look.result().unsettled
        self._looked = True
        self._devices.uses.unseen = False
