# SPDX-License-Identifier: GPL-2.0-or-later
"""Distinguishes a rebooted machine from a restored copy of it, by the records ``count/BOOT_ID``.

A copy of a virtual machine has its name, its hardware identity and its list of boots. So a boot that holds leases
raises a count now and then, first on its disk and then here (``keeper/boot_counter.py``). The real disk is never behind
the store, whichever write has failed, and also if the store went back in time. A disk that is behind proves nothing
about that boot.

Each boot has its own record, so a copy can neither overwrite that of its original nor catch up with it. A count is
written only under its boot's session, so it stands still while another boot has the name. The session of a boot that
has the proof deletes it. A boot without a record, as on bare metal or of version 0.6.0, is proven as before.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from enforcer.model.lease import Holder
from enforcer.model.request_clock import wait_s
from enforcer.node.session import SessionFacts
from enforcer.stores.etcd.connection.api import Etcd, KeyValue, get, if_created_at, if_modified_at, put
from enforcer.stores.etcd.records import KeyLayout, read_value, write_value
from enforcer.util.errors import StoreUnavailable
from enforcer.util.replace import replace

CALL_S = 3.0


class BootCounts:
    """The boot counts of one cluster.

    Every request raises StoreUnavailable, EtcdRefused.
    """

    def __init__(self, etcd: Etcd, layout: KeyLayout) -> None:
        self._etcd, self._layout = etcd, layout

    async def read(self, boot_ids: Iterable[str]) -> tuple[KeyValue, ...]:
        """Read the records that these boots have. For no boot, it asks nothing."""
        ops = [get(self._layout.count(boot_id)) for boot_id in boot_ids]
        ranges = (await self._etcd.read(ops, budget_s=wait_s(CALL_S))).ranges if ops else ()
        return tuple(pair for pairs in ranges for pair in pairs)

    async def with_proof(self, me: Holder, holders: Iterable[tuple[str, str]]) -> Holder:
        """Return ``me`` with the proof that it has about these (node, boot id). Use it for no other boot."""
        earlier = {boot_id for node, boot_id in holders if node == me.node}.intersection(me.after or ())
        return drop_unproven_boots(self._layout, me, await self.read(sorted(earlier)))

    async def read_count(self, boot_id: str) -> tuple[int | None, int]:
        """Read a boot's count and the revision of its record; (None, 0) if it has none."""
        return next(((_count_in(pair), pair.mod_revision) for pair in await self.read([boot_id])), (None, 0))

    async def write(self, me: Holder, session: SessionFacts, count: int, revision: int) -> bool:
        """Replace the record of that revision. False if it has changed, or the session has ended."""
        key = self._layout.count(me.boot_id)
        compares = [
            if_created_at(self._layout.node(me.node), session.create_revision),
            if_modified_at(key, revision),
        ]
        record = put(key, write_value({"node": me.node, "count": count}))
        return (await self._etcd.write(compares, [record], budget_s=CALL_S)).succeeded


def drop_unproven_boots(layout: KeyLayout, me: Holder, records: Iterable[KeyValue]) -> Holder:
    """Remove from ``me.after`` each boot whose stored count is ahead of this disk's, or damaged."""
    stored, on_disk = {pair.key: pair for pair in records}, dict(me.counts)

    def is_over(boot_id: str) -> bool:
        record = stored.get(layout.count(boot_id))
        return record is None or ((count := _count_in(record)) is not None and count <= on_disk.get(boot_id, -1))

    return replace(me, after=tuple(filter(is_over, me.after))) if me.after else me


def _count_in(record: KeyValue) -> int | None:
    """Read a count; None if the record is damaged."""
    with contextlib.suppress(StoreUnavailable):
        if isinstance(count := read_value(record).get("count"), int):
            return count
    return None
