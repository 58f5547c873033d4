# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds out whether etcd's database is full, before a node needs a lease.

A member's status lists the alarms of the cluster, and costs no write. But some versions show it only to root, and an
alarm that was ended too early returns only with the next write. So the proof is a write whose comparison always fails:
etcd checks its quota and its alarm first (quotaKVServer in api/v3rpc/quota.go, applierV3Capped in apply.go).
"""

from __future__ import annotations

from enforcer.stores.etcd.connection.api import Etcd, if_created_at, put
from enforcer.stores.etcd.connection.client import EtcdCaller
from enforcer.stores.etcd.connection.member_errors import free_space_commands
from enforcer.stores.etcd.records import KeyLayout
from enforcer.util.errors import EnforcerError, StoreFull

_TIMEOUT_S = 5.0


class EtcdSpaceCheck:
    """The check that etcd's database is not full.

    ``client`` must also answer while the store is stopped, because a rebuild needs space too.
    """

    def __init__(self, client: EtcdCaller, layout: KeyLayout) -> None:
        self._client, self._layout = client, layout
        self._was_full = False

    async def check(self) -> None:
        """Raise StoreFull if the database is full, or another EnforcerError if etcd does not answer."""
        if not self._was_full and await self._has_no_alarm():
            return
        etcd, key = Etcd(self._client), self._layout.epoch
        try:
            await etcd.write([if_created_at(key, -1)], [put(self._layout.seen_records, b"")], budget_s=_TIMEOUT_S)
        except StoreFull:
            self._was_full = True
            revision = await etcd.revision(key, budget_s=_TIMEOUT_S)
            remedy = (
                "as etcd's root user, make room or raise its quota-backend-bytes; "
                f"to make room: {free_space_commands(revision)}"
            )
            raise StoreFull("etcd's database is full, so no node gets a new lease", hint=remedy) from None
        self._was_full = False

    async def _has_no_alarm(self) -> bool:
        try:
            status = await self._client.call("/maintenance/status", {}, budget_s=_TIMEOUT_S)
        except EnforcerError:
            return False
        return "NOSPACE" not in str(status.get("errors"))
