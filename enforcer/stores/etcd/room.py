# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds out whether etcd's database is full, before a node needs a lease.

A member's status lists the alarms of the cluster, and costs no write. But some versions tell it only to root, and an
alarm that was ended too early returns only with the next write. So the proof is a write whose comparison always fails:
etcd checks its quota and its alarm first (quotaKVServer in api/v3rpc/quota.go, applierV3Capped in apply.go).
"""

from __future__ import annotations

from enforcer.stores.etcd.connection.api import Etcd, if_created_at, put
from enforcer.stores.etcd.connection.client import EtcdCaller
from enforcer.stores.etcd.connection.members import make_room
from enforcer.stores.etcd.records import Layout
from enforcer.util.errors import EnforcerError, StoreFull

_ANSWER_S = 5.0


class EtcdRoom:
    """``client`` must also answer while the store is stopped, because a rebuild needs room too."""

    def __init__(self, client: EtcdCaller, layout: Layout) -> None:
        self._client, self._layout = client, layout
        self._was_full = False

    async def check(self) -> None:
        """Raises StoreFull, or another EnforcerError if etcd does not tell."""
        if not self._was_full and await self._has_no_alarm():
            return
        etcd, key = Etcd(self._client), self._layout.epoch
        try:
            await etcd.write([if_created_at(key, -1)], [put(self._layout.seens, b"")], budget_s=_ANSWER_S)
        except StoreFull:
            self._was_full = True
            revision = await etcd.revision(key, budget_s=_ANSWER_S)
            remedy = (
                f"as etcd's root user, make room or raise its quota-backend-bytes; to make room: {make_room(revision)}"
            )
            raise StoreFull("etcd's database is full, so no node gets a new lease", hint=remedy) from None
        self._was_full = False

    async def _has_no_alarm(self) -> bool:
        try:
            status = await self._client.call("/maintenance/status", {}, budget_s=_ANSWER_S)
        except EnforcerError:
            return False
        return "NOSPACE" not in str(status.get("errors"))
