# SPDX-License-Identifier: GPL-2.0-or-later
"""This node's NodeDisk: what it publishes, and the copies of its leases."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from enforcer.model.disks.disk_facts import uses_in
from enforcer.model.disks.resource import Mode
from enforcer.model.lease import UNREADABLE, Holder, Lease
from enforcer.stores.kubernetes.connection.api import Api, Json
from enforcer.stores.kubernetes.objects import Objects, Stored, label
from enforcer.stores.kubernetes.records import NodeDisk, luns_in, oldest

HOLDS, SEES, TELLS = "holds", "sees", "tells"  # the relations of its labels
WRITES = "writes"  # without a lease
ASKS = "asks"
TAKES = "takes"  # each of its stances, and "" if it has any: see ``stances.py``
ANSWERS = "answers"  # every record of this version has that label: see ``questions.py``


class OwnRecord:
    """Writes one change at a time. Every method raises StoreUnavailable."""

    def __init__(self, api: Api, me: Holder) -> None:
        self.objects, self._me = Objects(api, "NodeDisk", "node"), me
        self._now: NodeDisk | None = None
        self._holders: dict[str, NodeDisk] = {}  # as last listed; they only save work
        self._labels: dict[tuple[str, str], str] = {}  # of the last write
        self._turn = asyncio.Lock()
        self._unanswered = True  # a write, also one of the process before, may still be carried out

    def is_mine(self, lease: Lease) -> bool:
        """True for a lease of this boot."""
        return (lease.holder.node, lease.holder.boot_id) == (self._me.node, self._me.boot_id)

    async def read(self, *, anew: bool = False) -> NodeDisk:
        """The record as it was last read or written, unless ``anew``."""
        if anew or self._now is None:
            async with self._turn:
                self._now = NodeDisk.read(await self.objects.ensure(self._me.node), self._now)
        return self._now

    async def others(
        self, relation: str = "", of: str = "", *, since: int | None = None, also: str = "", lenient: bool = False
    ) -> list[NodeDisk]:
        """List the records of all nodes, or of those with this relation to a LUN or a node. ``also``: a selector.

        ``lenient``: another node's malformed record has the boot id UNREADABLE, and lacks its copies.
        """
        selector = relation and label(relation, of) + (also and f",{also}")
        found = await self.objects.all_decoded(
            self._decode, self._unknown if lenient else lambda _: None, selector, since
        )
        if relation == HOLDS:
            self._holders = {each.stored.of: each for each in found}
        return found

    async def other(self, node: str) -> NodeDisk | None:
        """Read one record leniently."""
        return await self.objects.decoded(node, NodeDisk.read, self._unknown)

    def _decode(self, stored: Stored) -> NodeDisk:
        return NodeDisk.read(stored, self._now if stored.of == self._me.node else self._holders.get(stored.of))

    def _unknown(self, stored: Stored) -> NodeDisk | None:
        """Make the stand-in for a malformed record. Its labels still tell which LUNs of this node it sees."""
        if stored.of == self._me.node:
            return None
        theirs = stored.metadata.get("labels") or {}
        sees = frozenset(lun for (relation, lun), key in self._labels.items() if relation == SEES and key in theirs)
        return replace(NodeDisk.read(stored), holder=Holder(stored.of, UNREADABLE, "", ()), sees=sees)

    async def change(self, fields: Callable[[NodeDisk], Json]) -> NodeDisk:
        """Write what ``fields`` makes of the record, unless that stands there for certain."""
        async with self._turn:
            while True:
                now = self._now = self._now or NodeDisk.read(await self.objects.ensure(self._me.node))
                spec = {key: value for key, value in (now.stored.spec | fields(now)).items() if value}
                if spec == now.stored.spec and not self._unanswered:
                    return now
                sees = now.sees if spec.get("luns") == list(now.entries) else luns_in(spec.get("luns", ()))
                related = {HOLDS: spec.get("copies", ()), SEES: sees, TELLS: spec.get("tells")}
                related |= {ASKS: asks if isinstance(asks := spec.get("asks"), dict) else (), ANSWERS: [""]}
                related |= {TAKES: ["", *map(str, taken)] if isinstance(taken := spec.get("stances"), list) else ()}
                related |= {WRITES: {use.resource.lun for use in uses_in(spec.get("luns", ()))}}
                pairs = [(relation, each) for relation, names in related.items() for each in names or ()]
                self._labels = {pair: self._labels.get(pair) or label(*pair) for pair in pairs}
                self._now, self._unanswered = None, True
                if done := await self.objects.swap(now.stored, spec, self._labels.values()):
                    self._now, self._unanswered = NodeDisk.read(done, now), False
                    return self._now

    async def touch(self) -> int:
        """Write the record as it is. A list since the returned version shows all that any node had written before."""
        return (await self.change(lambda _: {"nonce": None})).stored.version

    async def copy(self, leases: Mapping[str, Iterable[Lease]]) -> None:
        """Make this boot's copies on these LUNs say what its leases among ``leases`` say.

        A reader's lease gets no copy. It ends when its node is gone, and a copy could bring it back after a writer.
        """
        boot = (self._me.node, self._me.boot_id)
        mine = [x for on in leases.values() for x in on if (x.holder.node, x.holder.boot_id) == boot]
        new = oldest([lease for lease in mine if lease.mode is not Mode.PR])

        def fields(now: NodeDisk) -> Json:
            kept = [
                x for x in _copies(now) if x.resource.lun not in leases or (x.holder.node, x.holder.boot_id) != boot
            ]
            return now.with_copies(kept + new)

        await self.change(fields)

    async def drop(self, goes: Callable[[Lease], bool]) -> None:
        """Remove some copies."""
        await self.change(lambda now: now.with_copies([lease for lease in _copies(now) if not goes(lease)]))


def _copies(record: NodeDisk) -> list[Lease]:
    return [lease for there in record.copies.values() for lease in there]
