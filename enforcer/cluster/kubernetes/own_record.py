# SPDX-License-Identifier: GPL-2.0-or-later
"""This node's NodeDisk: what it publishes, and the copies of its leases."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping

from enforcer.cluster.kubernetes.api import Api, Json
from enforcer.cluster.kubernetes.objects import Objects, label
from enforcer.cluster.kubernetes.records import NodeDisk, luns_in, oldest, write_lease
from enforcer.model.lease import Holder, Lease
from enforcer.model.resource import Mode

HOLDS, SEES, TELLS = "holds", "sees", "tells"  # the relations of its labels
ASKS = "asks"
ANSWERS = "answers"  # every record of this version has that label: see ``questions.py``


class OwnRecord:
    """Writes one change at a time. Every method raises StoreUnavailable."""

    def __init__(self, api: Api, me: Holder) -> None:
        self.objects, self._me = Objects(api, "NodeDisk", "node"), me
        self._now: NodeDisk | None = None
        self._turn = asyncio.Lock()
        self._unanswered = True  # a write, also one of the process before, may still be carried out

    def is_mine(self, lease: Lease) -> bool:
        """True for a lease of this boot."""
        return (lease.holder.node, lease.holder.boot_id) == (self._me.node, self._me.boot_id)

    async def read(self, *, anew: bool = False) -> NodeDisk:
        """The record as it was last read or written, unless ``anew``."""
        if anew or self._now is None:
            async with self._turn:
                self._now = NodeDisk.read(await self.objects.ensure(self._me.node))
        return self._now

    async def others(self, relation: str = "", of: str = "", *, since: int | None = None) -> list[NodeDisk]:
        """List the records of all nodes, or of those with this relation to a LUN or a node."""
        return [*map(NodeDisk.read, await self.objects.all(relation and label(relation, of), since=since))]

    async def change(self, fields: Callable[[NodeDisk], Json]) -> NodeDisk:
        """Write what ``fields`` makes of the record, unless that stands there for certain."""
        async with self._turn:
            while True:
                now = self._now = self._now or NodeDisk.read(await self.objects.ensure(self._me.node))
                spec = {key: value for key, value in (now.stored.spec | fields(now)).items() if value}
                if spec == now.stored.spec and not self._unanswered:
                    return now
                related = {HOLDS: spec.get("copies", ()), SEES: luns_in(spec.get("luns", ())), TELLS: spec.get("tells")}
                related |= {ASKS: asks if isinstance(asks := spec.get("asks"), dict) else (), ANSWERS: [""]}
                labels = [label(relation, each) for relation, names in related.items() for each in names or ()]
                self._now, self._unanswered = None, True
                if done := await self.objects.swap(now.stored, spec, labels):
                    self._now, self._unanswered = NodeDisk.read(done), False
                    return self._now

    async def touch(self) -> int:
        """Write the record as it is. A list since the returned version shows all that any node had written before."""
        return (await self.change(lambda _: {"nonce": None})).stored.version

    async def copy(self, leases: Mapping[str, Iterable[Lease]]) -> None:
        """Make this boot's copies on these LUNs say what its leases among ``leases`` say.

        A reader's lease gets no copy. It ends when its node is gone, and a copy could bring it back after a writer.
        """
        new = {lun: oldest(x for x in on if self.is_mine(x) and x.mode is not Mode.PR) for lun, on in leases.items()}
        await self._rewrite(lambda lease: lease.resource.lun in new and self.is_mine(lease), new)

    async def drop(self, goes: Callable[[Lease], bool]) -> None:
        """Remove some copies."""
        await self._rewrite(goes, {})

    async def _rewrite(self, goes: Callable[[Lease], bool], new: Mapping[str, list[Lease]]) -> None:
        def fields(now: NodeDisk) -> Json:
            kept = {lun: [each for each in there if not goes(each)] for lun, there in now.copies.items()}
            copies = kept | {lun: [*kept.get(lun, ()), *more] for lun, more in new.items()}
            return {"copies": {lun: [*map(write_lease, there)] for lun, there in copies.items() if there}}

        await self.change(fields)
