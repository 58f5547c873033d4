# SPDX-License-Identifier: GPL-2.0-or-later
"""The ``seen/NODE`` record in etcd, in which a node publishes its disks and its uses without a lease."""

from __future__ import annotations

from enforcer.model.disks.disk_facts import uses_in
from enforcer.model.lease import Holder
from enforcer.node.session import SessionFacts
from enforcer.stores.etcd.connection.answers import EtcdRefused, Json
from enforcer.stores.etcd.connection.api import GRPC_NOT_FOUND, Etcd, get, if_modified_at, put
from enforcer.stores.etcd.records import KeyLayout, write_seen


class SeenRecord:
    """This node's record. It has no TTL, because a node that fell silent may still have mounted what it saw."""

    def __init__(self, etcd: Etcd, layout: KeyLayout, holder: Holder, call_s: float) -> None:
        self._etcd = etcd
        self._layout = layout
        self._holder = holder
        self._call_s = call_s
        # A write may still arrive, unless a newer one moves the revision. None: only an earlier daemon would know.
        self._unanswered: bool | None = None

    async def publish(self, luns: frozenset[str], digest: str, session: SessionFacts, if_session: list[Json]) -> bool:
        """Write the record, unless it is up to date. False if the session has ended. Raises StoreUnavailable."""
        layout, node = self._layout, self._holder.node
        key, value = layout.seen(node), write_seen(self._holder, luns, digest)
        mine = [get(layout.node(node)), get(layout.fence(node, self._holder.boot_id)), get(key)]
        if self._unanswered is None and uses_in(luns):
            self._unanswered = True
        for _ in range(2):  # an earlier write may arrive just before the first try
            sessions, fences, seen = (await self._etcd.read(mine, budget_s=self._call_s)).ranges
            alive = not fences and any(pair.create_revision == session.create_revision for pair in sessions)
            is_stored = any(pair.value == value and pair.mod_revision > session.create_revision for pair in seen)
            if alive and is_stored and not self._unanswered:
                return True  # to write it again would make every other node read it again
            self._unanswered = True
            unchanged = if_modified_at(key, seen[0].mod_revision if seen else 0)
            try:
                answer = await self._etcd.write([*if_session, unchanged], [put(key, value)], budget_s=self._call_s)
            except EtcdRefused as error:
                if error.code != GRPC_NOT_FOUND:
                    raise
                break
            if answer.succeeded:
                self._unanswered = False
                return True
            if not alive:
                break
        return False
