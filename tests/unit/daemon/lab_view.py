# SPDX-License-Identifier: GPL-2.0-or-later
"""A cluster manager that says what the test wants."""

from __future__ import annotations

from dataclasses import dataclass, field

from enforcer.cluster.view import ClusterHealth, FencingEvent, Opinion, OpinionKind, Quorum, UseQuery
from enforcer.util.errors import EnforcerError

NO_OBJECTION = Opinion(OpinionKind.NO_OBJECTION, "not managed")


@dataclass
class View:
    """Says what it is told to; the last word stands."""

    opinions: list[Opinion] = field(default_factory=lambda: [NO_OBJECTION])
    told: tuple[FencingEvent, ...] | EnforcerError = ()
    asked: list[UseQuery] = field(default_factory=list)
    name: str = "fake"
    recent: tuple[FencingEvent, ...] = ()

    async def opinion(self, use: UseQuery) -> Opinion:
        self.asked.append(use)
        return self.opinions.pop(0) if len(self.opinions) > 1 else self.opinions[0]

    async def fencings(self) -> tuple[FencingEvent, ...]:
        if isinstance(self.told, EnforcerError):
            raise self.told
        return self.told

    def recent_fencings(self) -> tuple[FencingEvent, ...]:
        return self.recent

    async def quorum(self) -> Quorum:
        return Quorum.HELD

    async def health(self) -> ClusterHealth:
        return ClusterHealth(Quorum.HELD, "")

    async def close(self) -> None: ...
