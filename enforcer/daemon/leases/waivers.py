# SPDX-License-Identifier: GPL-2.0-or-later
"""The waiver of the deadline, for a device that this node writes to anyway.

``lifecycle.allows_waiver`` says which leases have one, and the guard's table shows that. Only the kernel knows whether
a writable use goes on at this moment. So the daemon asks it, and the two cannot disagree.
"""

from __future__ import annotations

from collections.abc import Iterable

from enforcer.daemon.leases.ledger import LeaseLedger
from enforcer.daemon.leases.session_liveness import SessionLiveness
from enforcer.model.disks.resource import DevNum
from enforcer.storage.disk_access import DiskAccess


class Waivers:
    """Decides whether a use can begin after the deadline."""

    def __init__(self, ledger: LeaseLedger, session: SessionLiveness, disks: DiskAccess) -> None:
        self._ledger = ledger
        self._session = session
        self._disks = disks

    def is_needed(self) -> bool:
        """Return True once the deadline has passed."""
        return not self._session.is_live()

    def covers(self, devices: Iterable[DevNum]) -> bool:
        """Return True if the guard waives the deadline for each guarded device of a use.

        Call it only when a waiver is needed.
        """
        guarded = list(filter(self._ledger.devices.table.is_guarded, devices))
        return bool(guarded) and all(map(self._disks.is_live, guarded))

    def end(self, lun: str) -> None:
        """End the waivers of a LUN from which this node was evicted. Raises KernelError, OSError."""
        self._ledger.held.forfeit(self._ledger.held.on_luns(lun))
        self._ledger.publish()
