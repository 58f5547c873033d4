# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the hidden parts of a volume that must not be activated, because another node has that volume.

After a refused table, LVM removes only the maps below the same parent, and goes on with the parent's other parts
(dm_tree_preload_children, libdm-deptree.c). A part that is left keeps LVM from activating the volume later. Nothing is
left if the first part is refused, and all others too.

These reads only make a request ask for more leases. So if one fails, the request goes on without it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.lvm.parts import VolumeParts
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.request_clock import during, own_timeouts, remaining_s
from enforcer.model.steps import STORE
from enforcer.storage.identity import names
from enforcer.storage.lvm.metadata import Volume
from enforcer.storage.lvm.tables import is_part
from enforcer.util.errors import EnforcerError

_STORE_S = 2.0


class HiddenParts:
    """Checks the hidden parts of volumes.

    Its methods take the name and the uuid of a map that has no table yet, and the disks that its table names.
    """

    def __init__(self, client: LeaseClient, parts: VolumeParts) -> None:
        self._client = client
        self._parts = parts

    async def must_ask(self, name: str, uuid: names.LvmUuid, disks: Sequence[DevNum], expected: Device) -> bool:
        """Return True if a part that could load without a lease must ask for one.

        Its group is leased by volumes.
        """
        if not is_part(name, uuid):
            return False
        volumes, _ = await self._read_tied_volumes(uuid, disks)
        return _has_layers(volumes) and await self._is_elsewhere(expected)

    async def disks_elsewhere(self, name: str, uuid: names.LvmUuid, disks: Sequence[DevNum]) -> list[Device]:
        """List the disks of the volume's other parts that another node has. Its group is leased whole."""
        if not is_part(name, uuid):
            return []
        _, needed = await self._read_tied_volumes(uuid, disks)
        known = filter(None, (self._parts.devices.known.get(dev) for dev in needed if dev not in disks))
        enforced = (each.device for each in known if each.guarding.guarded and not each.guarding.audit)
        return [device for device in enforced if await self._is_elsewhere(device)]

    async def _read_tied_volumes(
        self, uuid: names.LvmUuid, disks: Sequence[DevNum]
    ) -> tuple[list[Volume], list[DevNum]]:
        """Read which volumes are activated together with this part, and on which disks they lie."""
        try:
            async with asyncio.timeout(remaining_s() / 2 or None):  # a degraded volume must still have time left
                with own_timeouts():
                    snapshot = await self._parts.groups.read_group(disks)
        except (OSError, EnforcerError):
            return [], []
        if not snapshot.states or uuid.lv not in snapshot.states[0].by_uuid:
            return [], []
        group = snapshot.states[0]
        volumes = group.tied_to([group.by_uuid[uuid.lv]])
        labels = {label for volume in volumes for label in volume.disks()}
        return volumes, [dev for dev, label in snapshot.disks.items() if label in labels]

    async def _is_elsewhere(self, device: Device) -> bool:
        """Return True if another node has a lease on the device.

        It asks the store, because that node may have activated the volume a moment ago.
        """
        if self._parts.leases.is_covered(device):
            return False
        try:
            async with asyncio.timeout(_STORE_S):
                found = [await during(STORE, self._client.store.leases(r.lun)) for r in device.resources]
        except (TimeoutError, EnforcerError):
            return False
        others = (held.lease for leases in found for held in leases if not self._client.is_mine(held))
        return any(lease.resource.overlaps(own) for lease in others for own in device.resources)


def _has_layers(volumes: Sequence[Volume]) -> bool:
    """Return True if a table below the topmost one needs a lease.

    Otherwise LVM removes all parts after that refusal.
    """
    below = {name for volume in volumes if volume.kind != "thin" for name in volume.made_of}
    stacked = any(volume.name in below and volume.made_of and volume.kind != "cache-pool" for volume in volumes)
    # A cache volume is cut in two by maps that the metadata does not list.
    return stacked or any(volume.name.endswith("_cvol") for volume in volumes)
