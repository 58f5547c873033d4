# SPDX-License-Identifier: GPL-2.0-or-later
"""One step of a plan. Each ends by itself, so any of them can be left out."""

from __future__ import annotations

from typing import NamedTuple


class Step(NamedTuple):
    """A use or a fault on one node."""

    what: str
    node: int = 0
    for_s: float = 0.1
    at_s: float = 0.0
    size_s: float = 1.0  # of a delay; for a use, when its signal comes
    disk: int = 0
    # Of a use: "restart", "kill", "dirty", "mmp", "early". Of mdadm: "pause", "half". Of a fault: its aim.
    twist: str = ""
    cue: str = ""  # from ``at_s`` on, it waits for this moment on ``cue_node``, and then for ``lag_s``
    cue_node: int = 0
    nth: int = 1  # it waits until the cue has come so often
    lag_s: float = 0.0
    until: str = ""  # a use ends early after these cues of its node, as in "grant release"
    nameless: bool = False  # of a use: ``disk`` counts the node's virtio disks

    def __repr__(self) -> str:
        given = (f"{name}={x!r}" for name, x in self._asdict().items() if x != self._field_defaults.get(name, x))
        return f"Step({', '.join((repr(self.what), *given))})"
