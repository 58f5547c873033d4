# SPDX-License-Identifier: GPL-2.0-or-later
"""Cuts an NVMe namespace by deleting its controllers. The kernel has no way to remove one namespace alone.

A controller leaves sysfs only after its requests have ended (nvme_do_delete_ctrl(), drivers/nvme/host/core.c). The
namespace goes with its last path, and fails what it has queued. The proof needs both. A later connection makes a new
device, which no old use leads to.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable
from functools import partial
from pathlib import Path

from enforcer.linux import nvme_sysfs
from enforcer.node.removals import Kind
from enforcer.revoker.controls import GONE, Controls, text_of


class Namespace:
    """An NVMe namespace as a ``Way``.

    Its controllers are deleted in parallel, because one that tries to reconnect takes seconds.
    """

    kind = Kind.CONTROLLER

    def __init__(self, name: str, controls: Controls, start: Callable[[Callable[[], object]], object]) -> None:
        """Check the namespace's controllers.

        Raises OSError for a namespace that exists and cannot be cut.
        """
        self.name, self._controls, self._start = name, controls, start
        self._block = controls.root / "sys/block" / name
        self._wwid: str | None = None
        self._deleting: set[tuple[Path, int]] = set()  # with the inode, because the next controller gets the same name
        for controller in self._controllers():
            if text_of(controller / "transport") == "pcie":
                raise OSError(errno.EOPNOTSUPP, f"{controller.name} cannot be deleted")

    def addresses(self) -> list[str]:
        return [nvme_sysfs.connect_options(controller) for controller in self._controllers()]

    def sever(self) -> bool:
        # A search would take the CPU from the deletions.
        for controller in () if self._deleting else self._controllers():
            self._deleting.add(which := (controller, controller.stat().st_ino))
            self._start(partial(self._delete, which))
        self._deleting -= {which for which in tuple(self._deleting) if _has_gone(*which)}
        return not self._deleting and not self._exists()

    def back(self, *, noted: bool) -> bool:
        return not noted or self._exists()

    def close(self) -> None:
        """Do nothing, because no file is open."""

    def _exists(self) -> bool:
        wwid = text_of(self._block / "wwid")
        self._wwid = wwid if self._wwid is None else self._wwid
        return wwid is not None and wwid == self._wwid

    def _controllers(self) -> list[Path]:
        with contextlib.suppress(FileNotFoundError):
            if self._exists():
                return nvme_sysfs.controllers(self._controls.root, self.name)
        return []

    def _delete(self, which: tuple[Path, int]) -> None:
        with contextlib.suppress(OSError):  # from Linux 6.16 on, a namespace can be set to outlast its paths
            self._controls.store(self._block / "delayed_removal_secs", "0\n")
        try:
            if not _has_gone(*which):
                self._controls.store(which[0] / nvme_sysfs.DELETE, "1\n")
        except OSError as error:
            if error.errno not in GONE:  # EBUSY while it connects for the first time
                self._deleting.discard(which)  # so it is tried again


def _has_gone(controller: Path, inode: int) -> bool:
    try:
        return controller.stat().st_ino != inode
    except FileNotFoundError:
        return True
