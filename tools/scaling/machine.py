# SPDX-License-Identifier: GPL-2.0-or-later
"""A made-up machine with many LUNs, as files: what the kernel would show in /sys and /proc."""

from __future__ import annotations

import contextlib
import errno
import os
import struct
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from enforcer.model.resource import DevNum
from enforcer.storage import caches
from enforcer.storage.disk_access import DiskAccess, OpenDisk
from enforcer.storage.vetoes.medium import SgIo

MAJOR = 240  # for local use (Documentation/admin-guide/devices.txt)
_NAA = 3  # designator type in VPD page 83h


class BlankDisks(DiskAccess):
    """Every disk is empty, and none is opened: its number may be another disk's on this machine."""

    @contextlib.contextmanager
    def opened(self, dev: DevNum, flags: int = os.O_RDONLY) -> Iterator[OpenDisk]:
        yield _Blank(-1)


class _Blank(OpenDisk):
    def read(self, offset: int, length: int) -> bytes:
        return bytes(length)

    def ioctl(self, request: int, argument: Any = 0) -> Any:
        if isinstance(argument, SgIo):
            raise OSError(errno.ENOTTY, "a made-up disk takes no SCSI commands")
        return struct.pack("=i", 512) if request == caches.BLKSSZGET else 0


def numbers(count: int) -> list[DevNum]:
    """The devices of :func:`make`."""
    return [DevNum(MAJOR, minor) for minor in range(count)]


def name(number: int) -> str:
    """The name of a LUN."""
    return f"wwn-0x6{number:031x}"


def make(root: Path, luns: int, mounted: int, named: Sequence[int] = ()) -> None:
    """``luns`` SCSI disks; the first ``mounted`` of them are in use. ``named``: other numbers for :func:`name`."""
    for each in ("sys/dev/block", "sys/block", "sys/fs/btrfs", "proc/1/fd", "proc/sys/kernel", "dev"):
        (root / each).mkdir(parents=True)
    (root / "proc/sys/kernel/hostname").write_text("node-1\n")
    (root / "proc/swaps").write_text("Filename Type Size Used Priority\n")
    for dev in numbers(luns):
        _disk(root, dev, name(named[dev.minor] if named else dev.minor))
    lines = "".join(
        f"{100 + dev.minor} 1 {dev} / /srv/{dev.minor} rw - ext4 /dev/sd{dev.minor} rw\n" for dev in numbers(mounted)
    )
    (root / "proc/1/mountinfo").write_text(lines)
    (root / "proc/self").symlink_to("1")


def _disk(root: Path, dev: DevNum, lun: str) -> None:
    device = root / f"sys/devices/pci0/host0/target0:0:0/0:0:0:{dev.minor}"
    directory = device / f"block/sd{dev.minor}"
    (directory / "slaves").mkdir(parents=True)
    (directory / "holders").mkdir()
    files = {
        "dev": f"{dev}\n",
        "size": "2097152\n",
        "diskseq": f"{dev.minor + 1}\n",
        "uevent": f"MAJOR={dev.major}\nMINOR={dev.minor}\nDEVNAME=sd{dev.minor}\nDEVTYPE=disk\n",
    }
    for file, text in files.items():
        (directory / file).write_text(text)
    (directory / "device").symlink_to(f"../../../{device.name}")
    designator = bytes([1, _NAA, 0, 16]) + bytes.fromhex(lun.removeprefix("wwn-0x"))
    (device / "vpd_pg83").write_bytes(bytes([0, 0x83]) + len(designator).to_bytes(2, "big") + designator)
    (device / "vendor").write_text("ACME\n")
    (device / "model").write_text("ARRAY\n")
    (root / f"sys/dev/block/{dev}").symlink_to(os.path.relpath(directory, root / "sys/dev/block"))
    (root / f"sys/block/sd{dev.minor}").symlink_to(os.path.relpath(directory, root / "sys/block"))
