# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds other nodes that see this node's LUNs, at a cost that does not grow with the cluster.

One other node is enough to know that a LUN is shared. So a node keeps few *neighbours*, and names the LUNs that it
knows to be ``shared``. A node that sees a new LUN publishes it, and then lists all who see it. It ``tells`` those who
do not know yet that it is shared, by a label on its own record, for which they look. A node that loses its last
neighbour for a LUN says so first, and lists then. So of two nodes that see one LUN, the later writer finds the other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Sequence

from enforcer.cluster.board import DoubleUse
from enforcer.cluster.kubernetes.api import Json
from enforcer.cluster.kubernetes.own_record import SEES, TELLS, OwnRecord
from enforcer.cluster.kubernetes.records import NodeDisk, write_use
from enforcer.model.lease import Holder

FEW = 32  # for more new LUNs than this, one list of all records costs less than a list for each


class Neighbours:
    """Publishes, and keeps the records of the neighbours. Every method raises StoreUnavailable."""

    def __init__(self, me: Holder, own: OwnRecord) -> None:
        self._me, self._own = me, own
        self.records: dict[str, NodeDisk] = {}
        self._published: Json = {}
        self._met = frozenset[str]()  # the LUNs for which the others were listed
        self._turn = asyncio.Lock()

    async def publish(self, entries: Collection[str], policy: str) -> None:
        """Write what this node sees, and meet those who see its new LUNs."""
        me = self._me
        self._published = {"boot": me.boot_id, "session": me.session, "luns": sorted(entries), "policy": policy}
        await self.refresh()

    async def post(self, uses: Sequence[DoubleUse]) -> None:
        """See Board.post."""
        await self._own.change(lambda _: {"uses": [*map(write_use, uses)]})
        await self.refresh()

    async def refresh(self) -> None:
        """Read the neighbours again, and those who have something to tell this node."""
        if not self._published:
            return
        async with self._turn:
            mine = await self._own.change(lambda _: self._published)  # somebody may have deleted the record
            found = {each.holder.node: each for each in await self._own.others(TELLS, self._me.node, since=0)}
            for node in self.records:
                found.pop(node, None)
                if stored := await self._own.objects.get(node):
                    found[node] = NodeDisk.read(stored)
            shared = _shared(mine, found.values())
            self._met &= mine.sees - (mine.shared - shared)
            if unmet := mine.sees - self._met:
                said = await self._own.change(lambda _: {"shared": sorted(shared)})
                for relation, lun in [(SEES, lun) for lun in unmet] if len(unmet) <= FEW else [("", "")]:
                    listed = await self._own.others(relation, lun, since=said.stored.version if lun else None)
                    found |= {each.holder.node: each for each in listed}
                found.pop(self._me.node, None)
            unaware = {node for node, each in found.items() if each.sees & mine.sees - each.shared}
            tells = unaware | {node for use in mine.uses for node in use.holders} - {self._me.node}
            await self._own.change(lambda _: {"shared": sorted(_shared(mine, found.values())), "tells": sorted(tells)})
            self.records, self._met = self._chosen(mine, found, unaware), mine.sees

    def _chosen(self, mine: NodeDisk, found: dict[str, NodeDisk], unaware: Collection[str]) -> dict[str, NodeDisk]:
        """Keep one node for each shared LUN, all that must be told, and all that use a disk without its lease."""
        chosen, left = dict[str, NodeDisk](), set(mine.sees)
        for node, record in sorted(found.items(), key=lambda each: (each[0] not in self.records, each[0])):
            if left & record.sees or node in unaware or (record.uses and record.sees & mine.sees):
                chosen[node] = record
                left -= record.sees
        return chosen


def _shared(mine: NodeDisk, others: Iterable[NodeDisk]) -> frozenset[str]:
    return mine.sees & {lun for each in others for lun in each.sees}
