# SPDX-License-Identifier: GPL-2.0-or-later
"""A path to a LUN that the revoker can cut: a SCSI disk, a multipath map or an NVMe namespace."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from enforcer.linux import nvme_sysfs
from enforcer.node.removals import Kind
from enforcer.revoker.controls import Controls
from enforcer.revoker.disks import Disk
from enforcer.revoker.maps import MultipathMap
from enforcer.revoker.namespaces import Namespace


class Way(Protocol):
    """A device that the revoker can cut.

    It remembers which LUN its name stood for, and leaves another device alone that gets this name.

    Methods raise OSError. ``sever`` may wait for a driver.
    """

    name: str
    kind: Kind

    def addresses(self) -> list[str]:
        """Return the address of each thing that ``sever`` would remove now."""

    def sever(self) -> bool:
        """Try to cut the device for good.

        Returns True if no write is in flight any more, and none can follow.
        """

    def back(self, *, noted: bool) -> bool:
        """Return True if its cut is over.

        ``noted`` means that enforcerd has not dealt with its removal yet.
        """

    def close(self) -> None:
        """Close its files."""


def way_of(name: str, controls: Controls, start: Callable[[Callable[[], object]], object]) -> Way:
    """Create the ``Way`` for a kernel name.

    ``start`` runs a job in a thread. Raises OSError if the device cannot be cut.
    """
    if name.startswith("dm-"):
        return MultipathMap(name, controls)
    if nvme_sysfs.is_namespace(name):
        return Namespace(name, controls, start)
    return Disk(name, controls.root, controls)
