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
    """A ``Way``. Its controllers are deleted side by side, because one that tries to reconnect takes seconds."""

    kind = Kind.CONTROLLER

    def __init__(self, name: str, controls: Controls, start: Callable[[Callable[[], object]], object]) -> None:
        """Raises OSError for a namespace that is there and cannot be cut."""
        self.name, self._controls, self._start = name, controls, start
        self._block = controls.root / "sys/block" / name
        self._wwid: str | None = None
        self._going: set[tuple[Path, int]] = set()  # with the inode, because the next controller gets the same name
        for controller in self._controllers():
            if text_of(controller / "transport") == "pcie":
                raise OSError(errno.EOPNOTSUPP, f"{controller.name} cannot be deleted")

    def addresses(self) -> list[str]:
        return [nvme_sysfs.connect_options(controller) for controller in self._controllers()]

    def sever(self) -> bool:
        for controller in () if self._going else self._controllers():  # a search would take the CPU from the deletions
            self._going.add(which := (controller, controller.stat().st_ino))
            self._start(partial(self._delete, which))
        self._going -= {which for which in tuple(self._going) if _has_gone(*which)}
        return not self._going and not self._there()

    def back(self, *, noted: bool) -> bool:
        return not noted or self._there()

    def close(self) -> None:
        """It keeps no file open."""

    def _there(self) -> bool:
        wwid = text_of(self._block / "wwid")
        self._wwid = wwid if self._wwid is None else self._wwid
        return wwid is not None and wwid == self._wwid

    def _controllers(self) -> list[Path]:
        with contextlib.suppress(FileNotFoundError):
            if self._there():
                return nvme_sysfs.controllers(self._controls.root, self.name)
        return []

    def _delete(self, which: tuple[Path, int]) -> None:
        with contextlib.suppress(OSError):  # from Linux 6.16 on, a namespace can be told to outlast its paths
            self._controls.store(self._block / "delayed_removal_secs", "0\n")
        try:
            if not _has_gone(*which):
                self._controls.store(which[0] / nvme_sysfs.DELETE, "1\n")
        except OSError as error:
            if error.errno not in GONE:  # EBUSY while it connects for the first time
                self._going.discard(which)  # so it is tried again


def _has_gone(controller: Path, inode: int) -> bool:
    try:
        return controller.stat().st_ino != inode
    except FileNotFoundError:
        return True
