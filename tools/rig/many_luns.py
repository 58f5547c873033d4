# SPDX-License-Identifier: GPL-2.0-or-later
"""A made-up machine with many LUNs, as files: what the kernel would show in /sys and /proc."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from enforcer.model.disks.resource import DevNum
from tools.rig.machine import Machine, Mount, naa, page83

MAJOR = 240  # for local use (Documentation/admin-guide/devices.txt)
SECTORS = 2097152


def numbers(count: int) -> list[DevNum]:
    """The devices of :func:`make`."""
    return [DevNum(MAJOR, minor) for minor in range(count)]


def name(number: int) -> str:
    """The name of a LUN."""
    return f"wwn-0x6{number:031x}"


def make(root: Path, luns: int, mounted: int, named: Sequence[int] = ()) -> Machine:
    """``luns`` SCSI disks; the first ``mounted`` of them are in use. ``named``: other numbers for :func:`name`."""
    machine = Machine(root, "node-1")
    (root / "proc/1/fd").mkdir(parents=True)
    machine.write("proc/swaps", "Filename Type Size Used Priority\n")
    for dev in numbers(luns):
        wwn = name(named[dev.minor] if named else dev.minor).removeprefix("wwn-0x")
        machine.scsi(f"sd{dev.minor}", str(dev), vpd83=page83(naa(wwn)), model="ARRAY", size=SECTORS)
    machine.show_mounts(Mount(100 + x.minor, x, f"/srv/{x.minor}", f"/dev/sd{x.minor}") for x in numbers(mounted))
    return machine
