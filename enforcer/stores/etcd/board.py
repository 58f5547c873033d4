# SPDX-License-Identifier: GPL-2.0-or-later
"""``conflict/NODE`` in etcd: what a node uses although it is leased to another one.

The record has no TTL. A node that falls silent may go on writing, and then it is the more dangerous; its record counts
until the node itself takes it back, or its boot is proven over: a fencing fact, or the same machine in a later boot.
It needs no session either, because it can only make things stricter. A write that arrives late is put right by the next
round of its writer, which holds the record against what it has to say.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress

from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Holder
from enforcer.model.lease_facts import MAX_FACT
from enforcer.stores.board import DoubleUse
from enforcer.stores.etcd.connection.api import Etcd, KeyValue, delete, put
from enforcer.stores.etcd.connection.client import EtcdCaller
from enforcer.stores.etcd.record_copy import RecordCopy, Records
from enforcer.stores.etcd.records import VERSION, Layout, read_fence, read_holder
from enforcer.util.errors import StoreUnavailable

CALL_S = 3.0
MOST = 100  # uses in one record; more of them say nothing new


class EtcdBoard:
    """The Board of one cluster, as one node writes on it."""

    def __init__(self, client: EtcdCaller, cluster: str, holder: Holder, copy: RecordCopy | None = None) -> None:
        """``copy``: that of the store, if this node has one."""
        self._etcd, self._layout, self._holder = Etcd(client), Layout(cluster), holder
        self._copy = copy or RecordCopy(self._etcd, self._layout)

    async def post(self, mine: Sequence[DoubleUse]) -> None:
        key = self._layout.conflict(self._holder.node)
        op = put(key, write(self._holder, mine[:MOST])) if mine else delete(key)
        await self._etcd.write([], [op], budget_s=CALL_S)

    async def read(self) -> tuple[DoubleUse, ...]:
        return uses(self._layout, await self._copy.read(budget_s=CALL_S))


def uses(layout: Layout, now: Records) -> tuple[DoubleUse, ...]:
    """What stands on the board, without those of boots that are proven over. Raises StoreUnavailable."""
    found = [use for kv in now.below[layout.conflicts] for use in read(layout, kv)]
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


def write(holder: Holder, uses: Sequence[DoubleUse]) -> bytes:
    """The value of a ``conflict/`` record."""
    told = [{"resource": str(u.resource), "says": u.says[:MAX_FACT], "holders": list(u.holders)} for u in uses]
    value = {"v": VERSION, "boot_id": holder.boot_id, "session": holder.session, "uses": told}
    return json.dumps(value, separators=(",", ":"), sort_keys=True).encode("ascii")


def read(layout: Layout, kv: KeyValue) -> tuple[DoubleUse, ...]:
    """The uses in a record. Raises StoreUnavailable for one that cannot be read: it says that something is wrong."""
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
