# SPDX-License-Identifier: GPL-2.0-or-later
"""Tells whether ``[lost] reservation`` means a LUN, by whichever of its names."""

from __future__ import annotations

from enforcer.workflow.disks.devices import Devices
from enforcer.workflow.disks.reserved_luns import ReservedLuns


def is_named(devices: Devices, luns: ReservedLuns, lun: str) -> bool:
    """Tell whether the LUN is to be reserved. A disk that an administrator has named has its WWN besides."""
    disks = (device for device in devices.beside_volumes(lun) if not device.below)
    names = {lun, *(r.lun for disk in disks for r in (*disk.resources, *disk.former))}
    return any(map(luns.named, names)) and not devices.watched(lun)
