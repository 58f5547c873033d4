# SPDX-License-Identifier: GPL-2.0-or-later
"""A storage array whose registrants may have a second path, which they do not see.

As qemu-pr-helper does on a multipath map, a hypervisor sends a registration by all its paths, and any other command by
one. An array that registers all ports of an adapter at once looks the same.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from tools.rig.array import Array


@dataclass
class TwinArray(Array):
    """``twins``: the second path of each registrant that has one."""

    twins: dict[str, str] = field(default_factory=dict)

    def add_twin(self, who: str) -> None:
        """Give a registrant its second path. The host's multipathd registers the present key there."""
        self.twins[who] = f"{who}b"
        if who in self.keys:
            self.keys[self.twins[who]] = self.keys[who]
            self.generation += 1

    def admits_all(self, who: str) -> bool:
        """Tell whether a write is taken, by whichever path it goes."""
        return self.admits(who) and self.admits(self.twins.get(who, who))

    def register(self, who: str, old: int | None, new: int, persist: bool | None) -> bool:
        done = super().register(who, old, new, persist)
        if done and who in self.twins:
            super().register(self.twins[who], None, new, persist)
        return done
