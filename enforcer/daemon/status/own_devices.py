# SPDX-License-Identifier: GPL-2.0-or-later
"""Describe this node's devices from the daemon's lists and the kernel's tables, without slow I/O."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence

from enforcer.daemon.config.own_session import OwnSession
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.reporting import descriptions
from enforcer.daemon.status.layers import LayerStates
from enforcer.kernel.abi import GuardState
from enforcer.kernel.tables import Tables
from enforcer.model.disks.resource import ResourceId, ResourceIndex
from enforcer.model.lease import HeldLease

_AddMountPoints = Callable[[Sequence[HeldLease]], Awaitable[tuple[HeldLease, ...]]]  # adds their mount points


class StoredLeases:
    """All leases of a store. To find those of one volume costs no more if its LUN has many."""

    def __init__(self, leases: Iterable[HeldLease]) -> None:
        self._index = ResourceIndex((held.lease.resource, held) for held in leases)

    def meeting(self, resources: Iterable[ResourceId]) -> tuple[HeldLease, ...]:
        """List the leases that meet one of these resources, LUN by LUN, and in the store's order."""
        by_lun: dict[str, list[ResourceId]] = {}
        for resource in resources:
            by_lun.setdefault(resource.lun, []).append(resource)
        return tuple(held for on_lun in by_lun.values() for held in self._index.overlapping(on_lun))


class OwnDevices:
    """This node's devices, for the verbs that show them."""

    def __init__(
        self,
        devices: Devices,
        leases: Leases,
        tables: Tables,
        session: OwnSession,
        here: str,
    ) -> None:
        """Store the collaborators. ``here`` is this node's name."""
        self.devices, self.leases, self.here = devices, leases, here
        self._tables, self._session = tables, session

    def layers(self, known: KnownDevice, stored: StoredLeases | None) -> LayerStates:
        """Collect the layers of one device, for :func:`compare`.

        ``stored`` has the leases of all devices, or is None if the store does not answer.
        """
        device = known.device
        entry = self._tables.guard.get(device.dev.to_kernel())
        return LayerStates(
            device.name,
            self.here,
            device.resources,
            known.guarding.guarded and not known.guarding.audit,
            stored.meeting(device.resources) if stored is not None else None,
            (GuardState(entry.state) if entry is not None else GuardState.UNKNOWN).name.lower(),
            int(entry.token) if entry is not None else 0,
            self._session.left_s(),
            self.leases.uses.permitted_count(device.dev),
            device.in_use,
            reader=device.dev in self.leases.readers,
            waived=self.leases.waivers.is_needed() and self.leases.waivers.covers([device.dev]),
        )

    def describe(self, known: KnownDevice) -> dict[str, object]:
        """Describe one device for people. The kernel's table also says "free" to bar new uses of a busy device."""
        described = descriptions.describe_device(known, self._tables, self.leases)
        if described["state"] == "free" and self.devices.table.double_use_reason(known.device):
            described["state"] = "conflict"
        elif described["state"] == "free" and known.device.used_by_mount and not described["reader"]:
            described["state"] = "mounted"
        return described
