# SPDX-License-Identifier: GPL-2.0-or-later
"""The faults that last on one node, and the moments for which steps wait there."""

from __future__ import annotations

import contextlib
import math
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from tools.simulation.scheduler import Thread, sleep, world


@dataclass(eq=False)
class Fault:
    """``size_s``: the delay that it causes. ``aim``: the only kind of request or command that it hits, if any."""

    name: str
    size_s: float = 1.0
    aim: str = ""
    hits: int = 0


class Conditions:
    """The state of one node. It outlasts a boot."""

    def __init__(self) -> None:
        self.faults: list[Fault] = []
        self._losses: list[tuple[float, str, float]] = []
        self._ended_s: dict[str, float] = {}
        self._waiting = defaultdict[str, list[Thread]](list)

    @contextlib.contextmanager
    def under(self, fault: Fault) -> Iterator[Fault]:
        self.faults.append(fault)
        yield fault
        self.faults.remove(fault)
        if fault.hits:
            self.note(fault.name)

    def note(self, name: str) -> None:
        """Note that something has just happened which may explain a warning."""
        self._ended_s[name] = world.now

    def hit(self, names: Collection[str], kind: str = "") -> Fault | None:
        """Find the newest of these faults that hits a request of this kind. No other fault ends an outage."""
        for fault in (*(each for each in self.faults if each.name == "away"), *reversed(self.faults)):
            if fault.name in names and fault.aim in ("", kind):
                fault.hits += 1
                return fault
        return None

    def delay_s(self, name: str, kind: str = "") -> float:
        """Draw the time of something that this fault makes slow."""
        fault = self.hit((name,), kind)
        return (fault.size_s if fault else 0.001) * world.thread.process.dice.uniform(0.5, 1)

    def had(self, names: Collection[str], within_s: float) -> bool:
        """Tell whether one of these faults has met something, and lasts or has ended no longer ago."""
        lately = any(world.now - self._ended_s.get(name, -math.inf) <= within_s for name in names)
        return lately or any(fault.name in names and fault.hits for fault in self.faults)

    def lose(self, seconds: float) -> None:
        """Note that the network costs the running process so much time."""
        self._losses.append((world.now, world.thread.process.name, seconds))

    def lost_s(self, process: str, within_s: float) -> float:
        """Sum that time up, for the processes that have this in their names."""
        return sum(seconds for at_s, name, seconds in self._losses if process in name and world.now - at_s <= within_s)

    def wait_for(self, cue: str, within_s: float) -> bool:
        """Wait for the next such moment. False if none came."""
        self._waiting[cue].append(world.thread)
        sleep(within_s)
        if world.thread not in self._waiting[cue]:
            return True
        self._waiting[cue].remove(world.thread)
        return False

    def cue(self, cue: str) -> None:
        """Wake those who wait for this moment. The product is held up until they have begun."""
        if waiting := self._waiting.pop(cue, None):
            for thread in waiting:
                thread.wake()
            sleep(0.002)
