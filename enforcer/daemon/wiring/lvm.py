# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the volumes of LVM."""

from __future__ import annotations

from dataclasses import dataclass

from enforcer.daemon.lvm.parts import VolumeParts
from enforcer.daemon.lvm.unguarded_disks import UnguardedDisks
from enforcer.daemon.lvm.volumes import VolumeService
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature


@dataclass(frozen=True, kw_only=True)
class LvmFeature(Feature):
    volumes: VolumeService


def wire(base: Base, core: Core) -> LvmFeature:
    unguarded = UnguardedDisks(core.devices, base.policy)
    parts = VolumeParts(
        core.client, core.devices, core.leases, base.volume_maps, base.recorder.notice, unguarded.on_groups
    )
    volumes = VolumeService(core.client, parts)
    return LvmFeature(
        volumes=volumes,
        reading={"group": volumes.verbs.group},
        acting={"handover": volumes.verbs.handover},
        status=(unguarded.status,),
        on_leases=(volumes.handovers.on_snapshot, volumes.double_writes.on_snapshot),
        loops=(volumes.run,),
    )
