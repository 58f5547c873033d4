# SPDX-License-Identifier: GPL-2.0-or-later
"""Gives back the leases of one LUN in one call of the store, as far as they are ready when that call begins."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from enforcer.model.clean_release import Release
from enforcer.stores.interface import KeepsCleanReleases
from enforcer.util.errors import EnforcerError


@dataclass
class _Line:
    """The releases of one LUN: those that wait, and those that another one has sent."""

    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    waiting: list[Release] = field(default_factory=list)
    errors: dict[Release, EnforcerError | None] = field(default_factory=dict)


class JointReleases:
    """A release that is cancelled is never sent afterwards, because its lease may be in use again by then."""

    def __init__(self, store: KeepsCleanReleases) -> None:
        self._store = store
        self._lines = WeakValueDictionary[str, _Line]()

    async def release(self, one: Release) -> None:
        """Raises as ``LeaseStore.release`` does. LeaseLost may be about another lease of the same call."""
        line = self._lines.setdefault(one.resource.lun, _Line())
        line.waiting.append(one)
        try:
            async with line.turn:
                if one not in line.errors:
                    await self._send(line)
                if error := line.errors[one]:
                    raise error
        finally:
            line.waiting.remove(one)
            line.errors.pop(one, None)

    async def _send(self, line: _Line) -> None:
        due = [each for each in line.waiting if each not in line.errors]
        error = None
        try:
            await self._store.release_all(due)
        except EnforcerError as raised:
            error = raised
        line.errors.update((each, error) for each in due if each in line.waiting)
