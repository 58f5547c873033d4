# SPDX-License-Identifier: GPL-2.0-or-later
"""Estimates, for people, which nodes are silent and which have left the cluster.

No grant and no fencing may depend on this.

For a lease, a node is live until this process has watched it for a ttl. For people, a last renewal that is older by the
wall clock is enough, unless this process has seen the node renew: then one of the two clocks is wrong.

A keeper renews without its Node too. So if a node is silent and its Node was deleted, the machine is off or no longer
runs this product. The second needs ``enforcerd --detach``, which the node has then published.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime

from enforcer.model.deadlines import SECOND_NS, margin_s
from enforcer.model.lease import NodeRecord
from enforcer.model.node_state import GateState
from enforcer.stores.kubernetes.connection.api import KubernetesApi
from enforcer.stores.kubernetes.nodes.guard_modes import DEPARTED, SILENT, state_in
from enforcer.stores.kubernetes.records import NodeDisk, NodeSession
from enforcer.stores.kubernetes.sessions import SessionTracker, node_path
from enforcer.util.clock import boot_ns
from enforcer.util.errors import StoreUnavailable

_KEEP_NS = 300 * SECOND_NS  # for which an answer about a Node is used


class AbsenceEstimator:
    """Classifies absent nodes, and remembers for a while which Nodes are deleted."""

    def __init__(self, api: KubernetesApi, sessions: SessionTracker) -> None:
        self._api = api
        self._sessions = sessions
        self._deleted: dict[str, tuple[bool, int]] = {}  # by node, and until when that is believed

    async def absence_of(self, record: NodeDisk) -> str:
        """Read a node's session, and return SILENT, DEPARTED, or "" if its record is current.

        Raises StoreUnavailable.
        """
        node = record.holder.node
        await self._sessions.read_liveness([node])
        session = self._sessions.last(node)
        if session is not None and not self._is_silent(session):
            self._deleted.pop(node, None)
            return "" if session.holder.boot_id == record.holder.boot_id else SILENT
        return DEPARTED if await self._has_departed(node, record.entries, record.holder.boot_id) else SILENT

    async def as_peers(self, records: Sequence[NodeRecord]) -> Sequence[NodeRecord]:
        """Mark the nodes that seem silent, and leave out those that have left.

        It uses the sessions as the snapshot has read them.
        """
        found = []
        for record in records:
            holder = record.holder
            session = self._sessions.last(holder.node)
            if record.live and (session is None or not self._is_silent(session)):
                found.append(record)
            elif not await self._has_departed(holder.node, record.luns, holder.boot_id):
                found.append(replace(record, live=False))
        return found

    def _is_silent(self, session: NodeSession) -> bool:
        if not self._sessions.left_s(session):
            return True
        if self._sessions.seen_renewing.get(session.holder.node):
            return False
        try:
            age = datetime.now(UTC) - datetime.fromisoformat(session.renewed)
        except (ValueError, TypeError):
            return False
        return age.total_seconds() > session.ttl_s + margin_s(session.ttl_s)

    async def _has_departed(self, node: str, entries: Sequence[str], boot_id: str) -> bool:
        is_deleted, until_ns = self._deleted.get(node, (False, 0))
        if boot_ns() >= until_ns:
            try:
                is_deleted = await self._api.get(f"{node_path(node)}?resourceVersion=0") is None
            except StoreUnavailable:
                return False  # a failed round would stop the grants, and this is only for a finding
            self._deleted = {name: each for name, each in self._deleted.items() if boot_ns() < each[1]}
            self._deleted[node] = is_deleted, boot_ns() + _KEEP_NS
        state = state_in(entries, boot_id) if is_deleted else None
        return is_deleted and (state is None or state.gate is not GateState.OFF)
