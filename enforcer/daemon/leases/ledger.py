# SPDX-License-Identifier: GPL-2.0-or-later
"""What this node knows of leases, and how that reaches the kernel. Taking and giving back both work on it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.grant.others_leases import OthersLeases
from enforcer.daemon.leases.holdings import Held, Holdings
from enforcer.daemon.leases.lun_locks import Turns
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.model.disks.resource import Mode, ResourceId, Resources
from enforcer.stores.interface import LeaseStore

#: Hears of all that is held, and what of it has changed, before the guard's table does.
Tell = Callable[[Mapping[ResourceId, Held], Collection[ResourceId]], None]


class Unpromised(OSError):
    """The promises of some live leases are not written down, so the guard's table must admit nothing under them."""

    def __init__(self, resources: Iterable[ResourceId], cause: OSError) -> None:
        super().__init__(cause.errno, cause.strerror, cause.filename)
        self.resources = frozenset(resources)


@dataclass
class Ledger:
    """Whoever changes ``held`` or ``others`` calls :meth:`publish` afterwards."""

    store: LeaseStore
    devices: Devices
    reservations: Reservations
    turns: Turns
    tell: Tell
    is_stopped: Callable[[ResourceId], bool] = lambda _: False  # see Leases
    held: Holdings = field(default_factory=Holdings)
    others: OthersLeases = field(default_factory=OthersLeases)
    wished: frozenset[ResourceId] = frozenset()  # callers on other nodes wait for these
    last_grants: Mapping[str, tuple[str, int]] = field(default_factory=dict)  # as the last round has read them

    def publish(self, needed: Iterable[ResourceId] = ()) -> None:
        """What has changed goes to the revoker first, and then to the guard. Raises OSError: it is told next time.

        A lease without its promise is published as not usable, so its uses count for it, and the keeper sees them.
        That raises Unpromised only if it is among the ``needed``.
        """
        try:
            self._publish(frozenset())
        except Unpromised as error:
            self._publish(error.resources)
            if not error.resources.isdisjoint(needed):
                raise

    def _publish(self, unpromised: frozenset[ResourceId]) -> None:
        held, changed = self.held, self.held.changed
        self.tell(held, changed - unpromised)
        luns = self.others.changed | {r.lun for r in changed if self.others.meet(r)}
        # what we were granted is newer than what we had read of others
        mine = Resources(held.on(*(lun for lun in luns if self.others.on(lun))))
        others = {  # readers elsewhere do not keep a reader here from asking
            lun: [r for r, there in self.others.on(lun).items() if there.lease.mode is not Mode.PR and not mine.meet(r)]
            for lun in luns
        }
        grips = {r: held[r].grip if r in held else None for r in changed}
        self.devices.entries.set_grips(grips | {r: replace(held[r].grip, stale=True) for r in unpromised}, others)
        held.changed, self.others.changed = set(unpromised), set()
