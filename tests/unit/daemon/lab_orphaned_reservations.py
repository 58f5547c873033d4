# SPDX-License-Identifier: GPL-2.0-or-later
"""An array with the faults of istgt 0.4, on which a test can interrupt any command. tests/vm/san has the real one."""

from __future__ import annotations

import struct
from dataclasses import dataclass

from lab_reserving import Machine, World

from tools.rig.array import WEAR, WERO, Array, ScsiPath, Unknown

_NAMES = {0: "register", 1: "reserve", 2: "release", 4: "preempt", 5: "abort", 6: "register"}


@dataclass
class OutlastingArray(Array):
    """A key holds the reservation, registered or not. Only the login that has reserved can release."""

    persists: bool = True
    held: int = 0
    shifts: bool = True  # when a registration goes, each later login gets the key before it, and one is passed over
    nameless: bool = False  # it names no holder of a shared reservation, which is as SPC-4 wants it

    def admits(self, who: str) -> bool:
        return not self.type or (who in self.keys and (self.type >= WERO or self.keys[who] == self.held))

    def leave_behind(self, key: int, kind: int, login: str = "a login that is over") -> None:
        self.type, self.held, self.holder = kind, key, login

    def change(self, who: str, action: int, kind: int, key: int, other: int) -> bool:
        if action != 6 and (self.keys.get(who, 0) != key or (action and not key)):
            return False
        if action in (0, 6):
            self._remove(who)
            self.keys |= {who: other} if other else {}
        elif action == 1:
            if self.type:
                return (who, key) == (self.holder, self.held)
            self.type, self.held, self.holder = kind, key, who
        elif action == 2:
            if self.type and (who != self.holder or (key != self.held and not self.nameless)):
                raise Unknown
            self.type, self.held, self.holder = 0, 0, ""
        else:
            for login in [login for login, each in self.keys.items() if each == other][:: 1 + self.shifts]:
                self._remove(login)
            if self.type and other == (0 if self.type == WEAR else self.held):
                self.type, self.held, self.holder = kind, key, who
        return True

    def _remove(self, login: str) -> None:
        keys = list(self.keys.values())
        if self.keys.pop(login, 0) and self.shifts:
            self.keys = dict(zip(self.keys, keys, strict=False))


class _Path(ScsiPath):
    array: OutlastingArray

    def _command(self, cdb: bytes, data: bytes) -> bytes | None:
        array = self.array
        if cdb[:2] == b"\x5e\1" and array.type:
            holder = 0 if array.nameless and array.type == WEAR else array.held
            return struct.pack(">IIQ5xB2x", array.generation, 16, holder, array.type)
        if cdb[0] != 0x5F:
            return super()._command(cdb, data)
        with array.serving(self.who, name := _NAMES[cdb[1]]):
            done = name in array.ignored or array.change(self.who, cdb[1], cdb[2], *struct.unpack_from(">QQ", data))
            return b"" if done else None


class OutlastingWorld(World):
    array: OutlastingArray

    def node(self, name: str, by: str = "disk", **more: object) -> Machine:
        node = super().node(name, by, **more)
        for number, path in enumerate(node.paths):
            node.links[number] = node.disks.targets[path.dev] = _Path(self.array, node.links[number].who)
        return node
