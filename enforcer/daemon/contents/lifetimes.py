# SPDX-License-Identifier: GPL-2.0-or-later
"""Decides how long the claim on a disk without an identity lasts, by the signs that decide it for a named disk."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Protocol

from enforcer.daemon.contents.tracked_disks import Tracked, TrackedDisks
from enforcer.storage.names import is_node_only


class Found(Protocol):
    @property
    def uuids(self) -> Mapping[str, frozenset[str]]: ...


class Signs(Protocol):
    """See ``daemon/claims/signs.py``."""

    @property
    def found(self) -> Found: ...

    async def look(self) -> None: ...

    async def content_of(self, lun: str) -> frozenset[str]: ...

    def is_between_boots(self) -> bool: ...


class Lifetimes:
    def __init__(self, tracked: TrackedDisks, signs: Signs) -> None:
        self._tracked, self._signs = tracked, signs

    async def look(self) -> None:
        """Note the signs of each disk in its record. A shutdown takes them away, so the old ones stay then."""
        disks = [x.compared for lun, x in self._tracked.all.items() if x.compared and is_node_only(lun)]
        if not disks:
            return
        await self._signs.look()
        signs, is_between_boots = self._signs.found, self._signs.is_between_boots()
        for disk in (each for each in disks if not each.record.name):
            record = disk.record
            labels = {*signs.uuids.get(record.lun, ()), *(record.labels if is_between_boots else ())}
            disk.record = replace(record, labels=tuple(sorted(labels)))

    async def inherit(self, each: Tracked) -> bool:
        """Claim a new disk without the store, if it has a UUID of a private one that is gone. A blank one is open."""
        disk, tracked = each.told, self._tracked
        if not (disk and is_node_only(each.own.lun) and tracked.absent() and tracked.knows_all):
            return False
        words, record = await self._signs.content_of(each.own.lun), disk.record
        if record.name or record.claimed or record.contested:
            return False
        disk.record = replace(record, claimed=any(words.intersection(x.labels) for x in tracked.absent()))
        return disk.record.claimed
