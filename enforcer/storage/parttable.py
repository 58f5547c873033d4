# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks that a partition lies where the table on the disk has it.

The kernel's partitions are those that it was given: from the table when the disk appeared, or by hand (BLKPG: partx,
addpart). A partition of any number can be laid over another one, and a lease on its name would then say nothing of the
blocks. So what the kernel has is compared with what util-linux reads from the disk; its partx knows every kind of table
that Linux does.
"""

from __future__ import annotations

import shlex

from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.disks.volumes import map_name
from enforcer.storage import dmtable, sysfs
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.identity import names
from enforcer.storage.paths import open_live

TIME_OUT_S = 30.0  # the longest deadline: it only ends a partx for which nobody waits any more
#: What block/partitions/msdos.c lets an extended partition be, in sectors of 512 bytes: room for a boot loader.
EXTENDED_SECTORS = 2


def read_disk_table(disks: DiskAccess, dev: DevNum) -> dict[int, tuple[int, int]]:
    """Read a whole disk's partition table: start and size by number, in sectors of 512 bytes.

    Empty if there is no table. Raises OSError, TimeoutExpired.
    """
    with open_live(disks, dev) as disk:
        return parse(disk.list_partitions(TIME_OUT_S))


def parse(listing: str) -> dict[int, tuple[int, int]]:
    """Read lines of ``NR START SECTORS``; what is no such line is left out."""
    found: dict[int, tuple[int, int]] = {}
    for line in listing.splitlines():
        words = line.split()
        if len(words) == 3 and all(word.isascii() and word.isdigit() for word in words):
            found[int(words[0])] = (int(words[1]), int(words[2]))
    return found


def read_kernel_partition(disks: DiskAccess, dev: DevNum) -> tuple[int, int, int] | None:
    """Return the kernel's number, start and size of a partition or a kpartx map, in sectors.

    None for what is neither. A piece that lies in several places lies nowhere that a table could say. Raises
    Unreadable, OSError.
    """
    directory = sysfs.device_dir(disks.root, dev)
    if directory is None:
        return None
    piece = names.kpartx_part(sysfs.read_text(directory / "dm/uuid") or "")
    if piece is not None:
        return piece[0], *(dmtable.linear_range_of(disks, dev) or (-1, -1))
    number = sysfs.read_int(directory / "partition")
    if number is None:
        return None
    return number, sysfs.read_int(directory / "start") or 0, sysfs.read_int(directory / "size") or 0


def matches_table(kernel: tuple[int, int, int], disk: dict[int, tuple[int, int]]) -> bool:
    """Return True if the partition is where the table has it."""
    number, start, size = kernel
    listed = disk.get(number)
    return listed is not None and listed[0] == start and (listed[1] == size or size <= EXTENDED_SECTORS)


def has_grown(kernel: tuple[int, int, int], disk: dict[int, tuple[int, int]]) -> bool:
    """Return True if the table only extends the partition at its end.

    Its lease then covers all that it reaches. With another start, the data has moved. And an extended partition
    contains others, which have their own leases.
    """
    number, start, size = kernel
    listed = disk.get(number)
    if listed is None or listed[0] != start or listed[1] <= size:
        return False
    inner = (first for other, (first, _) in disk.items() if other != number)
    return not any(start <= first < start + listed[1] for first in inner)


def update_command(disk: Device, piece: str = "") -> str:
    """Return the command that gives the kernel the table of a disk.

    The partitions of a map are maps that kpartx has made, and ``piece`` is the name of one. kpartx would rename them,
    unless it is given what stands before their numbers.
    """
    if not disk.name.startswith("dm-"):
        return f"partx --update {disk.path}"
    whole = map_name(disk)
    between = piece.removeprefix(whole).rstrip("0123456789") if whole and piece.startswith(whole) else ""
    return shlex.join(["kpartx", "-u", *(["-p", between] if between else []), disk.path])
