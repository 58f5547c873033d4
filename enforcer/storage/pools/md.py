# SPDX-License-Identifier: GPL-2.0-or-later
"""The disks that md has open on this node, and their arrays."""

from __future__ import annotations

import re
import struct
from pathlib import Path

from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import DevNum
from enforcer.storage import sysfs

_MEMBER = re.compile(r"(\S+)\[\d+\]")


def members(root: Path) -> dict[DevNum, Pool | None]:
    """List the members of all arrays, each with its array if the kernel knows the UUID.

    It does not for an inactive array, or one whose metadata mdadm keeps. Not for the loop. Raises OSError, Unreadable.
    """
    try:
        lines = (root / "proc/mdstat").read_text(errors="replace").splitlines()
    except FileNotFoundError:
        return {}
    found = {}
    for line in (line for line in lines if line.startswith("md")):
        array = array_in(root / "sys/block" / line.split()[0] / "md")
        for name in _MEMBER.findall(line):
            if (dev := sysfs.read_dev(root / "sys/class/block" / name.replace("/", "!"))) is not None:
                found[dev] = array
    return found


def is_listed(root: Path, pool: Pool) -> bool:
    """Return True if the kernel has this array, even if all its disks were deleted.

    Raises Unreadable.
    """
    return any(array_in(directory) == pool for directory in root.glob("sys/block/md*/md"))


def array_in(directory: Path) -> Pool | None:
    """Return the array with this ``md`` directory in sysfs, if the kernel knows its UUID.

    Raises Unreadable.
    """
    uuid = bytes.fromhex((sysfs.read_text(directory / "uuid") or "").replace("-", ""))
    if len(uuid) != 16 or not any(uuid):
        return None
    if (sysfs.read_text(directory / "metadata_version") or "").startswith("0."):  # four numbers in the CPU's order
        uuid = struct.pack(">4I", *struct.unpack("=4I", uuid))
    return Pool(PoolKind.MD, uuid.hex())
