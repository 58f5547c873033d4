# SPDX-License-Identifier: GPL-2.0-or-later
"""The ``conflict/NODE`` records in etcd: a node's uses of resources leased to another node.

The record has no TTL. A node that falls silent may go on writing, and is then even more dangerous. Its record counts
until the node itself withdraws it, or its boot is proven over: by a fencing fact, or by the same machine in a later
boot. It needs no session either, because it can only make things stricter. A late write is corrected by the next round
of its writer, which compares the record with its current conflicts.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress

from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Holder
from enforcer.model.lease_facts import MAX_FACT
from enforcer.stores.conflict_board import DoubleUse
from enforcer.stores.etcd.connection.api import Etcd, KeyValue, delete, put
from enforcer.stores.etcd.connection.client import EtcdCaller
from enforcer.stores.etcd.record_cache import EtcdRecords, RecordCache
from enforcer.stores.etcd.records import VERSION, KeyLayout, read_fence, read_holder
from enforcer.util.errors import StoreUnavailable

CALL_S = 3.0
MAX_USES = 100  # uses in one record; more of them say nothing new


class EtcdConflictBoard:
    """One node's access to the ConflictBoard of a cluster in etcd."""

    def __init__(self, client: EtcdCaller, cluster: str, holder: Holder, copy: RecordCache | None = None) -> None:
        """Create the board. ``copy``: the store's record cache, if this node has one."""
        self._etcd, self._layout, self._holder = Etcd(client), KeyLayout(cluster), holder
        self._copy = copy or RecordCache(self._etcd, self._layout)

    async def publish_conflicts(self, mine: Sequence[DoubleUse]) -> None:
        key = self._layout.conflict(self._holder.node)
        op = put(key, write_conflicts(self._holder, mine[:MAX_USES])) if mine else delete(key)
        await self._etcd.write([], [op], budget_s=CALL_S)

    async def read_conflicts(self) -> tuple[DoubleUse, ...]:
        return current_conflicts(self._layout, await self._copy.read(budget_s=CALL_S))


def current_conflicts(layout: KeyLayout, now: EtcdRecords) -> tuple[DoubleUse, ...]:
    """Return the published conflicts, except those of boots that are proven over.

    Raises StoreUnavailable.
    """
    found = [use for kv in now.below[layout.conflicts] for use in read_conflict_record(layout, kv)]
    if not found:
        return ()
    present, over = {}, set()
    for kv in now.below[layout.nodes]:
        with suppress(StoreUnavailable):  # an unreadable record proves no boot to be over
            holder = read_holder(layout, layout.nodes, kv)
            present[holder.node] = holder
    for kv in now.below[layout.fences]:
        with suppress(StoreUnavailable):
            if not (fence := read_fence(layout, kv)).promised:
                over.add(fence.boot)
    return tuple(
        use
        for use in found
        if (use.node, use.boot_id) not in over and not (use.node in present and present[use.node].follows(use.boot_id))
    )


def write_conflicts(holder: Holder, uses: Sequence[DoubleUse]) -> bytes:
    """Encode the value of a ``conflict/`` record."""
    entries = [{"resource": str(u.resource), "says": u.says[:MAX_FACT], "holders": list(u.holders)} for u in uses]
    value = {"v": VERSION, "boot_id": holder.boot_id, "session": holder.session, "uses": entries}
    return json.dumps(value, separators=(",", ":"), sort_keys=True).encode("ascii")


def read_conflict_record(layout: KeyLayout, kv: KeyValue) -> tuple[DoubleUse, ...]:
    """Decode the uses in a record.

    Raises StoreUnavailable for an unreadable one, because its presence means that something is wrong.
    """
    holder = read_holder(layout, layout.conflicts, kv)
    try:
        return tuple(
            DoubleUse(
                holder.node,
                holder.boot_id,
                ResourceId.parse(str(use["resource"])),
                str(use["says"]),
                tuple(str(node) for node in use["holders"]),
            )
            for use in json.loads(kv.value)["uses"]
        )
    except (ValueError, KeyError, TypeError, RecursionError):
        hint = f"written by another version? etcdctl get {kv.key}"
        raise StoreUnavailable(f"the record {kv.key} in the lease store cannot be read", hint=hint) from None
