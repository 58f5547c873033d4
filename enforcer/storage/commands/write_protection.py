# SPDX-License-Identifier: GPL-2.0-or-later
"""Asks a disk whether the storage protects it from writes.

In sysfs, that looks the same as ``blockdev --setro``.

The questions are those of the kernel's drivers, because some disks hang at others: sd_read_write_protect_flag in
drivers/scsi/sd.c, and nvme_ns_info_from_identify in drivers/nvme/host/core.c.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno

from enforcer.model.disks.resource import DevNum
from enforcer.storage.commands import nvme, sending
from enforcer.storage.disk_access import DiskAccess, OpenDisk
from enforcer.storage.paths import open_live

_MODE_SENSE_6, _MODE_SENSE_10 = 0x1A, 0x5A
_ALL_PAGES = 0x3F
#: Each command with its length, and the place of the device-specific parameter in its answer (SPC-4 7.5.5).
_MODE_SENSES = (
    (bytes((_MODE_SENSE_6, 0, _ALL_PAGES, 0, 4, 0)), 4, 2),
    (bytes((_MODE_SENSE_6, 0, 0, 0, 4, 0)), 4, 2),
    (bytes((_MODE_SENSE_6, 0, _ALL_PAGES, 0, 255, 0)), 255, 2),
    (bytes((_MODE_SENSE_10, 0, _ALL_PAGES, 0, 0, 0, 0, 0, 8, 0)), 8, 3),
)
_WP = 0x80  # SBC-3 6.4.1
_IDENTIFY_BYTES, _NSATTR, _WRITE_PROTECTED = 4096, 99, 0x01  # Identify Namespace, in the NVM Command Set


def is_protected(disks: DiskAccess, dev: DevNum) -> bool:
    """Return True if a SCSI disk or an NVMe namespace is write-protected.

    Raises OSError if it does not report that, as any other disk does.
    """
    with open_live(disks, dev) as disk:
        try:
            number = int(sending.ioctl(disk, nvme.IOCTL_ID))
        except OSError as error:
            if error.errno not in sending.NO_PASSTHROUGH_ERRNOS:
                raise
            return _is_scsi_protected(disk)
        return _is_nvme_protected(disk, number)


def _is_scsi_protected(disk: OpenDisk) -> bool:
    for cdb, length, at in _MODE_SENSES:
        with contextlib.suppress(sending.Unsupported):
            return bool(_byte(sending.scsi_in(disk, cdb, length), at) & _WP)
    raise OSError(errno.ENOTSUP, "it knows no MODE SENSE")


def _is_nvme_protected(disk: OpenDisk, number: int) -> bool:
    buffer = ctypes.create_string_buffer(_IDENTIFY_BYTES)
    command = nvme.Passthrough(opcode=nvme.IDENTIFY, nsid=number, addr=ctypes.addressof(buffer), data_len=len(buffer))
    answer = sending.nvme(disk, nvme.IOCTL_ADMIN, command, buffer, repeatable=True)
    return bool(_byte(answer, _NSATTR) & _WRITE_PROTECTED)


def _byte(answer: bytes | None, at: int) -> int:
    if answer is None or len(answer) <= at:
        raise OSError(errno.EIO, "a reservation refuses the command" if answer is None else "the answer is too short")
    return answer[at]
