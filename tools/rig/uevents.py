# SPDX-License-Identifier: GPL-2.0-or-later
"""A made-up socket for the kernel's uevents."""

from __future__ import annotations

import contextlib
import os

from enforcer.model.disks.resource import DevNum
from enforcer.storage.uevents import Uevent, UeventSocket


class Uevents(UeventSocket):
    """For ``StartOptions.uevents``."""

    def __init__(self) -> None:
        self._waiting: list[Uevent] = []
        self._read, self._write = os.pipe()
        os.set_blocking(self._read, False)

    def send(self, action: str, dev: DevNum, name: str = "", devtype: str = "disk") -> None:
        """Announce a device. Without a ``name`` it is a map."""
        name = name or f"dm-{dev.minor}"
        self._waiting.append(Uevent(action, f"/devices/virtual/block/{name}", dev, name, devtype, 0))
        self.wake()

    def wake(self) -> None:
        """Make the socket readable. Override this for a loop that polls no descriptors."""
        os.write(self._write, b".")

    def fileno(self) -> int:
        return self._read

    def drain(self) -> list[Uevent]:
        with contextlib.suppress(BlockingIOError):
            os.read(self._read, 1 << 16)
        waiting = self._waiting
        self._waiting = []
        return waiting

    def take_rescan(self) -> bool:
        return False

    def close(self) -> None:
        os.close(self._read)
        os.close(self._write)
