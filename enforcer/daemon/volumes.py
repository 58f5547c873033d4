# SPDX-License-Identifier: GPL-2.0-or-later
"""Puts together what the daemon does for the volumes of LVM."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from enforcer.daemon.volume_verbs import VolumeVerbs
from enforcer.storage.lvm.maps import VolumeMaps
from enforcer.workflow.disks.devices import Devices
from enforcer.workflow.leasing.lease_client import LeaseClient
from enforcer.workflow.leasing.leases import Leases
from enforcer.workflow.requests.agreement import Agreement
from enforcer.workflow.requests.judge import VolumeStages
from enforcer.workflow.requests.volume_changes import VolumeChanges
from enforcer.workflow.requests.volume_tables import VolumeTables
from enforcer.workflow.requests.volume_uses import VolumeUses
from enforcer.workflow.volumes.handovers import Handovers
from enforcer.workflow.volumes.parts import VolumeParts


class Volumes:
    """``notice(kind, sentence)`` writes to the audit log."""

    def __init__(
        self,
        client: LeaseClient,
        devices: Devices,
        leases: Leases,
        maps: VolumeMaps,
        notice: Callable[[str, str], None],
    ) -> None:
        self._me, self._parts = client.me, VolumeParts(client, devices, leases, maps, notice)
        self.old_maps = self._parts.old_maps
        self.handovers = Handovers(client.me, devices, leases, self._parts.wishes, maps.disks)
        self.verbs = VolumeVerbs(client, self._parts, self.handovers)

    def stages(self, programs: Sequence[str], agreement: Agreement) -> VolumeStages:
        """``programs``: those of LVM."""
        tables = VolumeTables(self._parts, agreement)
        changes, uses = VolumeChanges(programs, self._parts, agreement), VolumeUses(self._me, self._parts, agreement)
        return VolumeStages(tables.recognise, tables.judge, changes.judge, uses.judge)

    async def run(self) -> None:
        """For ever."""
        await asyncio.gather(self._parts.upkeep.run(), self.old_maps.run())
