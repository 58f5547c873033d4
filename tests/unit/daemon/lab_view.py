# SPDX-License-Identifier: GPL-2.0-or-later
"""A cluster manager that says what the test wants."""

from __future__ import annotations

from dataclasses import dataclass, field

from enforcer.cluster.view import Fencing, Health, Opinion, Quorum, Stance, Use
from enforcer.util.errors import EnforcerError

NO_OBJECTION = Opinion(Stance.NO_OBJECTION, "not managed")


@dataclass
class View:
    """Says what it is told to; the last word stands."""

    opinions: list[Opinion] = field(default_factory=lambda: [NO_OBJECTION])
    told: tuple[Fencing, ...] | EnforcerError = ()
    asked: list[Use] = field(default_factory=list)
    name: str = "fake"
    recent: tuple[Fencing, ...] = ()

    async def opinion(self, use: Use) -> Opinion:
        self.asked.append(use)
        return self.opinions.pop(0) if len(self.opinions) > 1 else self.opinions[0]

    async def fencings(self) -> tuple[Fencing, ...]:
        if isinstance(self.told, EnforcerError):
            raise self.told
        return self.told

    def recent_fencings(self) -> tuple[Fencing, ...]:
        return self.recent

    async def quorum(self) -> Quorum:
        return Quorum.HELD

    async def health(self) -> Health:
        return Health(Quorum.HELD, "")

    async def close(self) -> None: ...
