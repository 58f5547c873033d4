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
from enforcer.workflow.volumes.groups import Groups
from enforcer.workflow.volumes.handovers import Handovers
from enforcer.workflow.volumes.old_maps import OldMaps
from enforcer.workflow.volumes.parts import VolumeParts
from enforcer.workflow.volumes.upkeep import Upkeep
from enforcer.workflow.volumes.wishes import Wishes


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
        groups, wishes = Groups(devices, maps.disks), Wishes(client)
        self.old_maps = OldMaps(devices, maps, groups, leases.uses, notice)
        self._me = client.me
        self._parts = VolumeParts(devices, leases, maps, groups, self.old_maps, wishes, Upkeep(devices, leases))
        self.handovers = Handovers(client.me, devices, leases, wishes, maps.disks)
        self.verbs = VolumeVerbs(client, self._parts, self.handovers)

    def stages(self, programs: Sequence[str], agreement: Agreement) -> VolumeStages:
        """``programs``: those of LVM."""
        tables = VolumeTables(self._parts, agreement)
        changes, uses = VolumeChanges(programs, self._parts, agreement), VolumeUses(self._me, self._parts, agreement)
        return VolumeStages(tables.recognise, tables.judge, changes.judge, uses.judge)

    async def run(self) -> None:
        """For ever."""
        await asyncio.gather(self._parts.upkeep.run(), self.old_maps.run())
