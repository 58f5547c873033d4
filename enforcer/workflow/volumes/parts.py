# SPDX-License-Identifier: GPL-2.0-or-later
"""What the stages for volumes work with."""

from __future__ import annotations

from dataclasses import dataclass

from enforcer.storage.lvm.maps import VolumeMaps
from enforcer.workflow.disks.devices import Devices
from enforcer.workflow.leasing.leases import Leases
from enforcer.workflow.volumes.groups import Groups
from enforcer.workflow.volumes.old_maps import OldMaps
from enforcer.workflow.volumes.upkeep import Upkeep
from enforcer.workflow.volumes.wishes import Wishes


@dataclass(frozen=True, slots=True)
class VolumeParts:
    """One of each for a daemon."""

    devices: Devices
    leases: Leases
    maps: VolumeMaps
    groups: Groups
    old_maps: OldMaps
    wishes: Wishes
    upkeep: Upkeep
