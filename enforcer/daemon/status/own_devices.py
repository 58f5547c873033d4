# SPDX-License-Identifier: GPL-2.0-or-later
"""What this node knows of its devices without a look at anything slow: the daemon's lists and the kernel's tables."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence

from enforcer.daemon.config.own_session import OwnSession
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.known import Known
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.reporting import report
from enforcer.daemon.status.layers import Layers
from enforcer.kernel.abi import GuardState
from enforcer.kernel.tables import Tables
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import HeldLease

_Places = Callable[[Sequence[HeldLease]], Awaitable[tuple[HeldLease, ...]]]  # adds their mount points


class StoredLeases:
    """All leases of a store. To find those of one volume costs no more if its LUN has many."""

    def __init__(self, leases: Iterable[HeldLease]) -> None:
        self._all = list(leases)
        self._exactly: dict[ResourceId, list[int]] = {}
        self._within: dict[ResourceId, list[int]] = {}
        for number, held in enumerate(self._all):
            self._exactly.setdefault(held.lease.resource, []).append(number)
            for whole in held.lease.resource.wholes():
                self._within.setdefault(whole, []).append(number)

    def meeting(self, resources: Iterable[ResourceId]) -> tuple[HeldLease, ...]:
        """List the leases that meet one of these resources, LUN by LUN, and in the store's order."""
        by_lun: dict[str, set[int]] = {}
        for resource in resources:
            around = (self._exactly.get(whole, ()) for whole in resource.wholes())
            by_lun.setdefault(resource.lun, set()).update(self._within.get(resource, ()), *around)
        return tuple(self._all[number] for numbers in by_lun.values() for number in sorted(numbers))


class OwnDevices:
    """For the verbs that show devices."""

    def __init__(
        self,
        devices: Devices,
        leases: Leases,
        tables: Tables,
        session: OwnSession,
        here: str,
    ) -> None:
        """``here``: this node's name."""
        self.devices, self.leases, self.here = devices, leases, here
        self._tables, self._session = tables, session

    def layers(self, known: Known, stored: StoredLeases | None) -> Layers:
        """One device, for :func:`compare`. ``stored``: the leases of all devices, or None if the store is silent."""
        it = known.device
        entry = self._tables.guard.get(it.dev.to_kernel())
        return Layers(
            it.name,
            self.here,
            it.resources,
            known.guarding.guarded and not known.guarding.audit,
            stored.meeting(it.resources) if stored is not None else None,
            (GuardState(entry.state) if entry is not None else GuardState.UNKNOWN).name.lower(),
            int(entry.token) if entry is not None else 0,
            self._session.left_s(),
            self.leases.uses.permitted(it.dev),
            it.in_use,
            reader=it.dev in self.leases.readers,
            waived=self.leases.waivers.needed() and self.leases.waivers.cover([it.dev]),
        )

    def shown(self, known: Known) -> dict[str, object]:
        """Describe one device for people. The kernel's table also says "free" to bar new uses of a busy device."""
        told = report.device(known, self._tables, self.leases)
        if told["state"] == "free" and self.devices.table.double(known.device):
            told["state"] = "conflict"
        elif told["state"] == "free" and known.device.used_by_mount and not told["reader"]:
            told["state"] = "mounted"
        return told
