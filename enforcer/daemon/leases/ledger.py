# SPDX-License-Identifier: GPL-2.0-or-later
"""This node's record of leases, and its publication to the kernel.

Acquisition and release both work on it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.grant.peer_leases import PeerLeases
from enforcer.daemon.leases.holdings import Holdings, OwnLease
from enforcer.daemon.leases.lun_locks import LunLocks
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.model.disks.resource import Mode, ResourceId, ResourceSet
from enforcer.stores.interface import LeaseStore

#: Is notified of all that is held, and what of it has changed, before the guard's table does.
LedgerListener = Callable[[Mapping[ResourceId, OwnLease], Collection[ResourceId]], None]


class PromiseNotWrittenError(OSError):
    """The promises of some live leases are not written, so the guard must admit nothing under them."""

    def __init__(self, resources: Iterable[ResourceId], cause: OSError) -> None:
        super().__init__(cause.errno, cause.strerror, cause.filename)
        self.resources = frozenset(resources)


@dataclass
class LeaseLedger:
    """The known leases of this node and of others.

    Call :meth:`publish` after changing ``held`` or ``others``.
    """

    store: LeaseStore
    devices: Devices
    reservations: Reservations
    locks: LunLocks
    listener: LedgerListener
    is_stopped: Callable[[ResourceId], bool]  # see Leases
    held: Holdings = field(default_factory=Holdings)
    others: PeerLeases = field(default_factory=PeerLeases)
    wished: frozenset[ResourceId] = frozenset()  # callers on other nodes wait for these
    last_grants: Mapping[str, tuple[str, int]] = field(default_factory=dict)  # as the last round has read them

    def publish(self, needed: Iterable[ResourceId] = ()) -> None:
        """Send the changes to the revoker first, and then to the guard.

        After an OSError, the next call sends them. A lease without its promise is published as not usable, so its uses
        count for it, and the keeper sees them. That raises PromiseNotWrittenError only if it is among the ``needed``.
        """
        try:
            self._publish(frozenset())
        except PromiseNotWrittenError as error:
            self._publish(error.resources)
            if not error.resources.isdisjoint(needed):
                raise

    def _publish(self, unpromised: frozenset[ResourceId]) -> None:
        held, changed = self.held, self.held.changed
        self.listener(held, changed - unpromised)
        luns = self.others.changed | {r.lun for r in changed if self.others.overlaps(r)}
        # what we were granted is newer than what we had read of others
        mine = ResourceSet(held.on_luns(*(lun for lun in luns if self.others.on_lun(lun))))
        others = {  # readers elsewhere do not keep a reader here from asking
            lun: [
                r
                for r, theirs in self.others.on_lun(lun).items()
                if theirs.lease.mode is not Mode.PR and not mine.overlaps(r)
            ]
            for lun in luns
        }
        guard_leases = {r: held[r].guard_lease if r in held else None for r in changed}
        self.devices.entries.set_leases(
            guard_leases | {r: replace(held[r].guard_lease, unusable=True) for r in unpromised}, others
        )
        held.changed, self.others.changed = set(unpromised), set()
