# SPDX-License-Identifier: GPL-2.0-or-later
"""The ``mount/NODE/ID`` records in etcd: each node's mounts of guarded devices.

There is one record for each mount, so a mount costs one small write on a node with any number of them. The record
``mount/NODE/`` with an empty id says that the node publishes its mounts at all, and in which boot. Nodes of other
versions never read these records, and no round of the daemon does: they are read only on request.

Each write compares that record and rewrites it. So a write that arrives after a later one changes nothing.

The records have no TTL, because people want to know what a node had mounted when it fell silent. The node's next boot
deletes them.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping, Sequence
from contextlib import suppress

from enforcer.model.lease import Holder
from enforcer.model.mounted import GuardedMount, read
from enforcer.stores.etcd.connection.answers import Json
from enforcer.stores.etcd.connection.api import Etcd, KeyValue, delete, if_modified_at, put
from enforcer.stores.etcd.connection.client import EtcdCaller
from enforcer.stores.etcd.record_cache import RecordCache
from enforcer.stores.etcd.records import VERSION, KeyLayout
from enforcer.stores.mount_board import NodeMounts
from enforcer.util.errors import StoreUnavailable

CALL_S = 3.0
BATCH = 50  # records in one transaction


class EtcdMountBoard:
    """One node's access to the MountBoard of a cluster in etcd."""

    def __init__(self, client: EtcdCaller, cluster: str, holder: Holder) -> None:
        self._etcd, self._layout, self._holder = Etcd(client), KeyLayout(cluster), holder
        self._all_mounts = RecordCache(self._etcd, self._layout, (self._layout.mounts,))
        self._published: Mapping[str, GuardedMount] | None = None  # what stands there of ours; None: that is not known
        self._head = self._layout.mount(holder.node, "")
        self._head_revision = 0

    async def publish_mounts(self, mine: Mapping[str, GuardedMount]) -> None:
        node, published = self._holder.node, self._published
        stored = await self._read_own() if published is None else {}
        self._published = None  # a write without an answer may have happened or not
        gone = stored.keys() - {self._layout.mount(node, each) for each in ("", *mine)}
        gone |= {self._layout.mount(node, each) for each in (published or {}).keys() - mine.keys()}
        new = [
            (self._layout.mount(node, each), mount)
            for each, mount in mine.items()
            if (published or {}).get(each) is not mount
        ]
        read_at = self._head_revision
        for at in range(0, len(new), BATCH):
            values = {key: _dump(mount.as_json()) for key, mount in new[at : at + BATCH]}
            if ops := [put(key, value) for key, value in values.items() if stored.get(key) != value]:
                await self._write(ops)
            await asyncio.sleep(0)
        for at in range(0, len(gone), BATCH):
            await self._write([delete(key) for key in sorted(gone)[at : at + BATCH]])
        if published is None and self._head_revision == read_at:
            await self._write([])  # it voids the writes that are still on their way
        self._published = dict(mine)

    async def _write(self, ops: Sequence[Json]) -> None:
        """Write, unless another write of this node has come in between. Raises StoreUnavailable."""
        head = put(self._head, _dump({"boot_id": self._holder.boot_id}))
        answer = await self._etcd.write(
            [if_modified_at(self._head, self._head_revision)], [head, *ops], budget_s=CALL_S
        )
        if not answer.succeeded:
            raise StoreUnavailable("the list of this node's mounts has changed meanwhile", hint="it is written again")
        self._head_revision = answer.revision

    def mark_uncertain(self) -> None:
        self._published = None

    async def read_mounts(self) -> Mapping[str, NodeMounts]:
        below = self._layout.mounts
        found: dict[str, dict[str, KeyValue]] = {}
        for pair in (await self._all_mounts.read(budget_s=CALL_S)).below[below]:
            with suppress(StoreUnavailable):
                node, mount_id = self._layout.split_key(pair.key, below, 2)
                found.setdefault(node, {})[mount_id] = pair
        return {node: _parse_node_mounts(records) for node, records in found.items() if "" in records}

    async def _read_own(self) -> Mapping[str, bytes]:
        prefix = self._layout.mounts_of(self._holder.node)
        records: Sequence[KeyValue] = (
            await RecordCache(self._etcd, self._layout, (prefix,)).read(budget_s=CALL_S)
        ).below[prefix]
        self._head_revision = next((pair.mod_revision for pair in records if pair.key == self._head), 0)
        return {pair.key: pair.value for pair in records}


def _parse_node_mounts(records: Mapping[str, KeyValue]) -> NodeMounts:
    """Parse the mounts of one node.

    An unreadable record is skipped: it is for people, and must not hide the others.
    """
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
