# SPDX-License-Identifier: GPL-2.0-or-later
"""Check whether ``[lost] reservation`` names a LUN, by any of its names."""

from __future__ import annotations

import re

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.peers.other_names import Neighbour
from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.model.disks.disk_facts import FIRST_VERSION
from enforcer.model.disks.resource import Device
from enforcer.policy.checks import spellings
from enforcer.policy.lun_masks import lun_names
from enforcer.policy.match import any_mask_matches

_FEWER_SPELLINGS = re.compile(r"0\.[0-6]\.")  # versions


def is_configured(devices: Devices, luns: ReservedLuns, lun: str) -> bool:
    """Return True if the LUN is to be reserved.

    A disk that an administrator has named has its WWN besides.
    """
    names = {lun}.union(*map(lun_names, _disks(devices, lun)))
    return luns.masks.matches_any(names) and not devices.catalogue.is_audited(lun)


def node_missing_the_name(devices: Devices, luns: ReservedLuns, lun: str) -> Neighbour | None:
    """Find a node that sees the LUN, and whose version takes none of the entries that name it here for its name."""
    names = {lun, *(r.lun for disk in _disks(devices, lun) for r in (*disk.resources, *disk.former))}
    if any_mask_matches(spellings.expand_masks(luns.masks.entries)[0], names) or not is_configured(devices, luns, lun):
        return None
    seeing = (other for other in devices.other_nodes.names.neighbours or () if lun in other.published.luns)
    return next((other for other in seeing if _FEWER_SPELLINGS.match(other.published.version or FIRST_VERSION)), None)


def _disks(devices: Devices, lun: str) -> list[Device]:
    return [device for device in devices.catalogue.non_volumes_on(lun) if not device.below]
