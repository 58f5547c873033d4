# SPDX-License-Identifier: GPL-2.0-or-later
"""Puts together what the daemon does for the volumes of LVM."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.lvm.handovers import Handovers
from enforcer.daemon.lvm.hidden_parts import HiddenParts
from enforcer.daemon.lvm.parts import VolumeParts
from enforcer.daemon.lvm.volume_changes import VolumeChangeStage
from enforcer.daemon.lvm.volume_reloads import VolumeReloads
from enforcer.daemon.lvm.volume_tables import VolumeTableStage
from enforcer.daemon.lvm.volume_uses import VolumeUseStage
from enforcer.daemon.lvm.volume_verbs import VolumeVerbs
from enforcer.daemon.requests.judge import VolumeStages
from enforcer.daemon.requests.stages.agreement_stage import AgreementStage
from enforcer.storage.guests.managers import GuestManagers


class VolumeService:
    """The stages for requests, the verbs of the control socket, and the work beside them."""

    def __init__(self, client: LeaseClient, parts: VolumeParts, *, managers: GuestManagers | None = None) -> None:
        self._me, self._parts, self.old_maps = client.me, parts, parts.old_maps
        self._client = client
        self.handovers = Handovers(
            client.me,
            parts.devices,
            parts.leases,
            parts.wishes,
            parts.maps.disks,
            reserved=parts.is_reserved,
            managers=managers,
        )
        self.double_writes = parts.double_writes
        self.wishes = parts.wishes
        self.groups = parts.groups
        self.idle_maps = parts.idle_maps
        self.verbs = VolumeVerbs(client, self._parts, self.handovers)

    def stages(self, programs: Sequence[str], agreement: AgreementStage) -> VolumeStages:
        """Build the request stages for volumes. ``programs`` are those of LVM."""
        tables = VolumeTableStage(self._parts, agreement, HiddenParts(self._client, self._parts))
        changes = VolumeChangeStage(programs, self._parts, agreement)
        uses = VolumeUseStage(self._me, self._parts, agreement, self._client)
        reloads = VolumeReloads(self._parts.old_maps, self._parts.idle_maps)
        return VolumeStages(tables.recognise, tables.judge, changes.judge, uses.judge, reloads.judge)

    async def run(self) -> None:
        """Run the background loops for volumes."""
        try:
            await asyncio.gather(self._parts.upkeep.run(), self.old_maps.run(), self._parts.idle_maps.run())
        finally:
            self.handovers.close()
