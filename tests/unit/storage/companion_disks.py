# SPDX-License-Identifier: GPL-2.0-or-later
"""Disks for the readers of superblocks."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from enforcer.model.disks.resource import DevNum
from enforcer.storage.filesystems.companions import Companions, find_companions
from tools.rig.disks import LabDisks

A, B, C, D = (DevNum(8, minor) for minor in (0, 16, 32, 48))
UUID = "11111111-2222-3333-4444-555555555555"
NEW = "99999999-2222-3333-4444-555555555555"
RAW = bytes.fromhex(UUID.replace("-", ""))
NONE = Companions(())
HEAD = 65536 + 4096


class Disks(LabDisks):
    """As the readers of superblocks need them."""

    def put(self, dev: DevNum, offset: int, data: bytes) -> Disks:
        self.write(dev, offset, data)
        return self

    def image(self, dev: DevNum, path: Path) -> Disks:
        """The head of a real image: all superblocks that are read lie in it."""
        with path.open("rb") as file:
            return self.put(dev, 0, file.read(HEAD))

    def copy(self, old: DevNum, new: DevNum) -> Disks:
        return self.put(new, 0, self.peek(old, 0, HEAD))

    def reads(self) -> set[DevNum]:
        return {dev for _, dev in self.done}

    def look(
        self,
        fstype: str,
        options: bytes = b"",
        *,
        dev: DevNum = A,
        paths: dict[bytes, DevNum] | None = None,
        present: Sequence[DevNum] | None = None,
        root: Path = Path("/nonexistent"),
        parsed: bool = False,
    ) -> Companions:
        self.root = root
        return find_companions(
            dev,
            fstype,
            options,
            resolve=(paths or {}).get,
            all_devices=lambda: self.there_are() if present is None else present,
            disks=self,
            parsed=parsed,
        )
