# SPDX-License-Identifier: GPL-2.0-or-later
"""``mount/NODE/ID`` in etcd: what each node has mounted from guarded devices.

There is one record for each mount, so a mount costs one small write on a node with any number of them. The record
``mount/NODE/`` with an empty id says that the node tells its mounts at all, and in which boot. Nodes of other versions
never look at these records, and no round of the daemon reads them: only who asks for them does.

Each write compares that record and puts it anew. So a write that arrives after a later one changes nothing.

They have no TTL. What a node had mounted when it fell silent is what people want to know then. The node's next boot
takes them away.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping, Sequence
from contextlib import suppress

from enforcer.model.lease import Holder
from enforcer.model.mounted import GuardedMount, read
from enforcer.stores.etcd.connection.api import Etcd, KeyValue, delete, if_modified_at, put
from enforcer.stores.etcd.connection.client import EtcdCaller, Json
from enforcer.stores.etcd.record_copy import RecordCopy
from enforcer.stores.etcd.records import VERSION, Layout
from enforcer.stores.mount_board import NodeMounts
from enforcer.util.errors import StoreUnavailable

CALL_S = 3.0
BATCH = 50  # records in one transaction


class EtcdMountBoard:
    """The MountBoard of one cluster, as one node writes on it."""

    def __init__(self, client: EtcdCaller, cluster: str, holder: Holder) -> None:
        self._etcd, self._layout, self._holder = Etcd(client), Layout(cluster), holder
        self._everybodys = RecordCopy(self._etcd, self._layout, (self._layout.mounts,))
        self._told: Mapping[str, GuardedMount] | None = None  # what stands there of ours; None: that is not known
        self._head = self._layout.mount(holder.node, "")
        self._head_revision = 0

    async def post(self, mine: Mapping[str, GuardedMount]) -> None:
        node, told = self._holder.node, self._told
        there = await self._ours() if told is None else {}
        self._told = None  # a write without an answer may have happened or not
        gone = there.keys() - {self._layout.mount(node, each) for each in ("", *mine)}
        gone |= {self._layout.mount(node, each) for each in (told or {}).keys() - mine.keys()}
        new = [
            (self._layout.mount(node, each), mount)
            for each, mount in mine.items()
            if (told or {}).get(each) is not mount
        ]
        read_at = self._head_revision
        for at in range(0, len(new), BATCH):
            values = {key: _dump(mount.facts()) for key, mount in new[at : at + BATCH]}
            if ops := [put(key, value) for key, value in values.items() if there.get(key) != value]:
                await self._write(ops)
            await asyncio.sleep(0)
        for at in range(0, len(gone), BATCH):
            await self._write([delete(key) for key in sorted(gone)[at : at + BATCH]])
        if told is None and self._head_revision == read_at:
            await self._write([])  # it voids the writes that are still on their way
        self._told = dict(mine)

    async def _write(self, ops: Sequence[Json]) -> None:
        """Write, unless another write of this node has come in between. Raises StoreUnavailable."""
        head = put(self._head, _dump({"boot_id": self._holder.boot_id}))
        answer = await self._etcd.write(
            [if_modified_at(self._head, self._head_revision)], [head, *ops], budget_s=CALL_S
        )
        if not answer.succeeded:
            raise StoreUnavailable("the list of this node's mounts has changed meanwhile", hint="it is written again")
        self._head_revision = answer.revision

    def doubt(self) -> None:
        self._told = None

    async def read(self) -> Mapping[str, NodeMounts]:
        below = self._layout.mounts
        found: dict[str, dict[str, KeyValue]] = {}
        for pair in (await self._everybodys.read(budget_s=CALL_S)).below[below]:
            with suppress(StoreUnavailable):
                node, mount_id = self._layout.parts(pair.key, below, 2)
                found.setdefault(node, {})[mount_id] = pair
        return {node: _node(records) for node, records in found.items() if "" in records}

    async def _ours(self) -> Mapping[str, bytes]:
        prefix = self._layout.mounts_of(self._holder.node)
        records: Sequence[KeyValue] = (
            await RecordCopy(self._etcd, self._layout, (prefix,)).read(budget_s=CALL_S)
        ).below[prefix]
        self._head_revision = next((pair.mod_revision for pair in records if pair.key == self._head), 0)
        return {pair.key: pair.value for pair in records}


def _node(records: Mapping[str, KeyValue]) -> NodeMounts:
    """A record that cannot be read says nothing: it is for people, and must not hide the others."""
    head = _load(records[""])
    mounts = (read(_load(pair)) for mount_id, pair in sorted(records.items()) if mount_id)
    return NodeMounts(str(head.get("boot_id")), tuple(mount for mount in mounts if mount.id))


def _dump(value: Mapping[str, object]) -> bytes:
    return json.dumps({"v": VERSION, **value}, separators=(",", ":"), sort_keys=True).encode("ascii")


def _load(pair: KeyValue) -> Mapping[str, object]:
    try:
        value = json.loads(pair.value)
    except (ValueError, RecursionError):
        return {}
    return value if isinstance(value, dict) else {}
