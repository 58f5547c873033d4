# SPDX-License-Identifier: GPL-2.0-or-later
"""The LUNs that a list such as ``[lost] reservation`` names.

Only a name that is the same on all nodes counts, in each spelling that a rule may have (``spellings.py``). So a map
that multipath has named after its WWID means that LUN. ``mpatha`` and ``sdb`` mean none: they may be other disks on
the next node.
"""

from __future__ import annotations

from collections.abc import Iterable
from fnmatch import fnmatchcase

from enforcer.model.disks.resource import Device
from enforcer.policy.checks import spellings

_WORLD_WIDE = ("wwn-", "eui-", "nvme-uuid.")


class LunMasks:
    """The entries of such a list. It is false if there are none."""

    def __init__(self, entries: Iterable[str]) -> None:
        self.entries = tuple(entries)
        self.masks = tuple(dict.fromkeys(mask for entry in self.entries for mask in spellings.lun_masks_of(entry)))
        self._wild = tuple(filter(spellings.WILDCARD.search, self.masks))
        self._whole = frozenset(self.masks).difference(self._wild)

    def __bool__(self) -> bool:
        return bool(self.entries)

    def matches(self, name: str) -> bool:
        """Return True if an entry means the LUN with this name."""
        return name in self._whole or any(fnmatchcase(name, mask) for mask in self._wild)

    def matches_any(self, names: set[str]) -> bool:
        return not self._whole.isdisjoint(names) or (bool(self._wild) and any(map(self.matches, names)))

    def luns_among(self, devices: Iterable[Device]) -> set[str]:
        """Return the LUNs of these devices that an entry means, by whichever of their names."""
        disks = (device for device in devices if not device.below and self.matches_any(lun_names(device)))
        return {each.lun for disk in disks for each in disk.resources}


def lun_names(device: Device) -> set[str]:
    """Return all names of the LUNs of a device."""
    return {each.lun for each in (*device.resources, *device.former)} | reported_wwns(device)


def reported_wwns(device: Device) -> set[str]:
    """Return the WWNs that a disk reports.

    Of those of an NVMe namespace, multipath may prefer another than we do.
    """
    is_whole = not any(each.path for each in device.resources) and (device.carrier or not device.below)
    return {name for name in device.aliases if name.startswith(_WORLD_WIDE) and is_whole and not device.unidentified}
