# SPDX-License-Identifier: GPL-2.0-or-later
"""The waiver of the deadline, for a device that this node writes to anyway.

``lifecycle.allows_waiver`` says which leases have one, and the guard's table shows that. Only the kernel knows whether
a writable use goes on at this moment. So the daemon asks it, and the two cannot disagree.
"""

from __future__ import annotations

from collections.abc import Iterable

from enforcer.daemon.leases.ledger import Ledger
from enforcer.daemon.leases.session_life import SessionLife
from enforcer.model.disks.resource import DevNum
from enforcer.storage.disk_access import DiskAccess


class Waivers:
    """Tells whether a use can begin after the deadline."""

    def __init__(self, ledger: Ledger, session: SessionLife, disks: DiskAccess) -> None:
        self._ledger = ledger
        self._session = session
        self._disks = disks

    def needed(self) -> bool:
        """True once the deadline has passed."""
        return not self._session.live()

    def cover(self, devices: Iterable[DevNum]) -> bool:
        """True if the guard waives the deadline for each guarded device of a use. Ask only when that is needed."""
        guarded = list(filter(self._ledger.devices.table.guards, devices))
        return bool(guarded) and all(map(self._disks.is_live, guarded))

    def end(self, lun: str) -> None:
        """End those of a LUN from which this node was evicted. Raises KernelError, OSError."""
        self._ledger.held.forfeit(self._ledger.held.on(lun))
        self._ledger.publish()
