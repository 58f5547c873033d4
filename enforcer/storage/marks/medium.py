# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk for the readers of marks: blocks past the page cache, and reservation queries.

SG_IO and not IOC_PR_READ_RESERVATION, which newer kernels have: that one does not say who is registered, and 6.12 has
not got it. CAP_SYS_RAWIO lets the command through on a descriptor that is open for reading (scsi_cmd_allowed,
drivers/scsi/scsi_ioctl.c).
"""

from __future__ import annotations

import contextlib
import errno
import os
import struct
from collections.abc import Callable, Iterator, Set
from functools import partial
from typing import Final, Protocol

from enforcer.model.disks.resource import DevNum
from enforcer.storage.commands import nvme, sending
from enforcer.storage.disk_access import DiskAccess, OpenDisk
from enforcer.storage.marks.reservation import THIS_NODE, PersistentReserveIn, Registrant, encode_answer
from enforcer.storage.paths import open_live
from enforcer.storage.reservations import targets
from enforcer.storage.reservations.initiators import of_host

ANSWER_BYTES: Final = 8192
_FLUSH = struct.pack(">B6xHx", 0x35, 1)  # SYNCHRONIZE CACHE(10) of one block


class Medium(Protocol):
    """The operations of a disk that the readers of marks need."""

    def read(self, offset: int, length: int) -> bytes:
        """Read bytes; fewer than ``length`` only at the end. Raises OSError."""

    def reserve_in(self, action: PersistentReserveIn) -> bytes | None:
        """Send PERSISTENT RESERVE IN; None if the device takes no such command. Raises OSError."""


class DiskMedium:
    """A block device, open for reading."""

    def __init__(self, disk: OpenDisk, passed_through: Callable[[], bool]) -> None:
        """Wrap an open disk. ``passed_through()`` is True if a hypervisor is its initiator."""
        self._disk = disk
        self._passed_through = passed_through

    def read(self, offset: int, length: int) -> bytes:
        """Read past the page cache."""
        return self._disk.read(offset, length)

    def reserve_in(self, action: PersistentReserveIn) -> bytes | None:
        """Send PERSISTENT RESERVE IN through SG_IO. NVMe's answer is converted to the same form."""
        try:
            data = sending.scsi_in(self._disk, struct.pack(">BB5xHx", 0x5E, action, ANSWER_BYTES), ANSWER_BYTES)
        except sending.Unsupported:
            return None
        except OSError as error:
            if error.errno in sending.NO_PASSTHROUGH_ERRNOS:
                return self._reserve_in_nvme(action)
            raise
        if data is None:
            raise OSError(errno.EIO, "it is reserved in the old way of SCSI-2")
        return data

    def _reserve_in_nvme(self, action: PersistentReserveIn) -> bytes | None:
        namespace = nvme.namespace_of(self._disk)
        # A drive without reservations would count the report among its errors.
        status = namespace.status() if namespace is not None and namespace.capabilities() else None
        if namespace is None or status is None:
            return None
        own = namespace.host_identifier() if action is PersistentReserveIn.READ_FULL_STATUS else None
        hosts = [
            Registrant(h.key, h.holds, THIS_NODE if h.identifier == own else of_host(h.identifier))
            for h in status.hosts
        ]
        return encode_answer(action, status.type, hosts)


@contextlib.contextmanager
def open_medium(disks: DiskAccess, dev: DevNum) -> Iterator[DiskMedium]:
    """Open the disk with this number. Raises OSError."""
    with open_live(disks, dev, os.O_RDONLY | os.O_DIRECT) as disk:
        yield DiskMedium(disk, partial(targets.has_passed_through_disk, disks.root, dev))


def initiators_of(medium: Medium, of_node: Set[str]) -> Set[str]:
    """Return the names by which the storage may know this node.

    A guest does not know those of its hypervisor.
    """
    return frozenset() if isinstance(medium, DiskMedium) and medium._passed_through() else of_node


def refuses_flush(medium: Medium) -> bool:
    """Return True if a reservation refuses a flush, which counts as a write.

    LIO lets it pass in any case.
    """
    with contextlib.suppress(OSError):
        return isinstance(medium, DiskMedium) and not sending.scsi_out(medium._disk, _FLUSH, repeatable=True)
    return False
