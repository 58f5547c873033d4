# SPDX-License-Identifier: GPL-2.0-or-later
"""This node's NodeDisk: what it publishes, and the copies of its leases."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from enforcer.model.disks.disk_facts import uses_in
from enforcer.model.disks.resource import Mode
from enforcer.model.lease import UNREADABLE, Holder, Lease
from enforcer.stores.kubernetes.connection.api import Json, KubernetesApi
from enforcer.stores.kubernetes.objects import ObjectClient, StoredObject, label
from enforcer.stores.kubernetes.records import NodeDisk, luns_in, oldest_leases

HOLDS, SEES, TELLS = "holds", "sees", "tells"  # the relations of its labels
WRITES = "writes"  # without a lease
ASKS = "asks"
TAKES = "takes"  # each of its guard modes, and "" if it has any: see ``guard_modes.py``
ANSWERS = "answers"  # every record of this version has that label: see ``questions.py``


class OwnRecord:
    """The writer of this node's NodeDisk, and reader of the others'.

    It writes one change at a time. Every method raises StoreUnavailable.
    """

    def __init__(self, api: KubernetesApi, me: Holder) -> None:
        self.objects, self._me = ObjectClient(api, "NodeDisk", "node"), me
        self._current: NodeDisk | None = None
        self._holders: dict[str, NodeDisk] = {}  # as last listed; they only save work
        self._labels: dict[tuple[str, str], str] = {}  # of the last write
        self._lock = asyncio.Lock()
        self._unanswered = True  # a write, also one of the process before, may still be carried out

    def is_mine(self, lease: Lease) -> bool:
        """True for a lease of this boot."""
        return (lease.holder.node, lease.holder.boot_id) == (self._me.node, self._me.boot_id)

    async def read(self, *, anew: bool = False) -> NodeDisk:
        """Return the record as it was last read or written, or read it again if ``refresh``."""
        if anew or self._current is None:
            async with self._lock:
                self._current = NodeDisk.read(await self.objects.ensure(self._me.node), self._current)
        return self._current

    async def list_records(
        self, relation: str = "", subject: str = "", *, since: int | None = None, also: str = "", lenient: bool = False
    ) -> list[NodeDisk]:
        """List the records of all nodes, or of those with this relation to a LUN or a node.

        ``also``: a selector.

        ``lenient``: another node's malformed record has the boot id UNREADABLE, and lacks its copies.
        """
        selector = relation and label(relation, subject) + (also and f",{also}")
        found = await self.objects.all_decoded(
            self._decode, self._placeholder if lenient else lambda _: None, selector, since
        )
        if relation == HOLDS:
            self._holders = {each.stored.of: each for each in found}
        return found

    async def read_other(self, node: str) -> NodeDisk | None:
        """Read one record leniently."""
        return await self.objects.get_decoded(node, NodeDisk.read, self._placeholder)

    def _decode(self, stored: StoredObject) -> NodeDisk:
        return NodeDisk.read(stored, self._current if stored.of == self._me.node else self._holders.get(stored.of))

    def _placeholder(self, stored: StoredObject) -> NodeDisk | None:
        """Make the placeholder for a malformed record.

        Its labels still show which LUNs of this node it sees.
        """
        if stored.of == self._me.node:
            return None
        theirs = stored.metadata.get("labels") or {}
        sees = frozenset(lun for (relation, lun), key in self._labels.items() if relation == SEES and key in theirs)
        return replace(NodeDisk.read(stored), holder=Holder(stored.of, UNREADABLE, "", ()), sees=sees)

    async def change(self, fields: Callable[[NodeDisk], Json]) -> NodeDisk:
        """Write what ``fields`` makes of the record, unless that is stored for certain."""
        async with self._lock:
            while True:
                now = self._current = self._current or NodeDisk.read(await self.objects.ensure(self._me.node))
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
                self._current, self._unanswered = None, True
                if done := await self.objects.swap(now.stored, spec, self._labels.values()):
                    self._current, self._unanswered = NodeDisk.read(done, now), False
                    return self._current

    async def touch(self) -> int:
        """Rewrite the record unchanged, and return its new version.

        A list since that version shows all that any node had written before.
        """
        return (await self.change(lambda _: {"nonce": None})).stored.version

    async def write_copies(self, leases: Mapping[str, Iterable[Lease]]) -> None:
        """Make this boot's copies on these LUNs match its leases among ``leases``.

        A reader's lease gets no copy. It ends when its node is gone, and a copy could bring it back after a writer.
        """
        boot = (self._me.node, self._me.boot_id)
        mine = [x for on in leases.values() for x in on if (x.holder.node, x.holder.boot_id) == boot]
        new = oldest_leases([lease for lease in mine if lease.mode is not Mode.PR])

        def fields(now: NodeDisk) -> Json:
            kept = [
                x for x in _copies(now) if x.resource.lun not in leases or (x.holder.node, x.holder.boot_id) != boot
            ]
            return now.with_copies(kept + new)

        await self.change(fields)

    async def drop_copies(self, should_drop: Callable[[Lease], bool]) -> None:
        """Remove some copies."""
        await self.change(lambda now: now.with_copies([lease for lease in _copies(now) if not should_drop(lease)]))


def _copies(record: NodeDisk) -> list[Lease]:
    return [lease for on_lun in record.copies.values() for lease in on_lun]
