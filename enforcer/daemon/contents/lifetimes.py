# SPDX-License-Identifier: GPL-2.0-or-later
"""Decides how long the claim on a disk without an identity lasts, by the signs that decide it for a named disk."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Protocol

from enforcer.daemon.contents.tracked_disks import Tracked, TrackedDisks
from enforcer.storage.names import is_node_only
from enforcer.workflow.contents.compared_disk import Peer, Record


class Found(Protocol):
    @property
    def uuids(self) -> Mapping[str, frozenset[str]]: ...

    @property
    def lines(self) -> Mapping[str, frozenset[str]]: ...

    @property
    def missing(self) -> frozenset[str]: ...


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

    async def look(self, peers: Sequence[Peer]) -> None:
        """Note the signs of each disk in its record, and end the claims on absent disks that the boot does not need."""
        tracked = self._tracked
        disks = [x.compared for lun, x in tracked.all.items() if x.compared and is_node_only(lun)]
        if disks or tracked.absent():
            await self._signs.look()
        for disk in (each for each in disks if not each.record.name):
            disk.record = self._with_signs(disk.record)
        tracked.end_claims([each for each in tracked.absent() if not self._stays(each, peers)])

    def _with_signs(self, record: Record) -> Record:
        """Keep the old ones during a shutdown, which takes disks away, and while a line misses its device."""
        signs = self._signs.found
        keeps = self._signs.is_between_boots() or not signs.missing.isdisjoint(record.lines)
        labels = {*signs.uuids.get(record.lun, ()), *(record.labels if keeps else ())}
        lines = {*signs.lines.get(record.lun, ()), *(record.lines if keeps else ())}
        return replace(record, labels=tuple(sorted(labels)), lines=tuple(sorted(lines)))

    def _stays(self, absent: Record, peers: Sequence[Peer]) -> bool:
        """An absent disk cannot be compared, so its claim yields to each live node that may have it."""
        if any(x.live and x.content.uuids == absent.uuids and x.content.disk not in absent.copies for x in peers):
            return False
        return not (self._tracked.knows_all and self._signs.found.missing.isdisjoint(absent.lines))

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
