# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds second writers. It goes by the answers to mounts alone, and reads nothing of the store."""

from __future__ import annotations

import threading
from collections.abc import Hashable


class Broken(Exception):
    """The product has broken a promise."""


class Judge:
    """A use counts from the answer to its mount until just before its end, so every overlap here was a real one.

    A boot is anything that names one. Several threads may call the judge at once.
    """

    def __init__(self) -> None:
        self.mounts = 0
        self._writers: dict[int, set[Hashable]] = {}
        self._off: set[Hashable] = set()
        self._found: list[str] = []
        self._lock = threading.Lock()

    def mounted(self, boot: Hashable, disk: int) -> None:
        with self._lock:
            if boot in self._off:  # the answer was on its way
                return
            self.mounts += 1
            writers = self._writers.setdefault(disk, set())
            self._found += [f"{boot} has mounted disk {disk} beside {other}" for other in writers - {boot}]
            writers.add(boot)

    def unmounts(self, boot: Hashable, disk: int) -> None:
        with self._lock:
            self._writers.get(disk, set()).discard(boot)

    def goes_off(self, boot: Hashable) -> None:
        with self._lock:
            self._off.add(boot)
            for writers in self._writers.values():
                writers.discard(boot)

    def is_off(self, boot: Hashable) -> bool:
        return boot in self._off

    def disks_of(self, boot: Hashable) -> list[int]:
        with self._lock:
            return [disk for disk, writers in self._writers.items() if boot in writers]

    def check(self) -> None:
        """Raise Broken if a disk has ever had two writers."""
        if self._found:
            raise Broken(f"second writer: {'; '.join(self._found)}")
