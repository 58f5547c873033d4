# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the link of the leases' disk that a copy of it cannot take.

An array's copy has the same labels and UUIDs, and may get the same alias or LUN number. Only its WWN differs. A node
whose name leads to the copy has a store of its own, and grants what the others hold.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from enforcer.settings.sections import CONFIRM

_BY_ID = "/dev/disk/by-id/"
_MAP_PREFIX = r"dm-uuid-(part\d+-)?mpath-"
# The best first: at boot, a single path has a map's wwn- link.
_WWN_PREFIXES = (_MAP_PREFIX, "wwn-", r"nvme-(eui|uuid|nvme)\.")
_BY_HARDWARE = re.compile(rf"{_BY_ID}({_MAP_PREFIX}|(?!dm-|md-|lvm-))")


def names(device: str, root: Path) -> list[str]:
    """List the links in /dev/disk/by-id that lead to this device."""
    node = os.path.realpath(root / device.lstrip("/"))
    return sorted(link.name for link in (root / _BY_ID[1:]).glob("*") if os.path.realpath(link) == node)


def wwn_link(device: str, root: Path = Path("/")) -> str:
    """The link with the WWN, or "" if there is none. A path of a multipath map gets that of the map."""
    links = names(device, root)
    kernel_name = Path(os.path.realpath(root / device.lstrip("/"))).name
    for holder in (root / "sys/class/block" / kernel_name / "holders").glob("*"):
        links += [name for name in names(f"/dev/{holder.name}", root) if name.startswith("dm-uuid-mpath-")]
    for kind in _WWN_PREFIXES:
        if found := [_BY_ID + name for name in links if re.match(kind, name)]:
            return device if device in found else found[0]
    return ""


def warnings(device: str, root: Path = Path("/")) -> list[tuple[str, str]]:
    """Warn of any other name in the settings, with the remedy. sanlock takes no new name while it is joined."""
    better = wwn_link(device, root)
    by_hardware = _BY_HARDWARE.match(device)
    if better == device or (not better and (by_hardware or not device.startswith("/dev/"))):
        return []
    what = f"a copy of the leases' disk can take the name {device}, and then two nodes get the same lease"
    if by_hardware:
        what = f"{device} may come to lead to a single path of the leases' disk, or to a copy of it"
    first = f"check that all nodes use the disk {better}" if better else "give the disk a WWN, for a wwn- link"
    return [(what, f"{first}; move this node's work away, set [store] device to that link, run {CONFIRM}, and reboot")]
