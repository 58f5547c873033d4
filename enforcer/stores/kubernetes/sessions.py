# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the sessions of nodes, judges who lives, and records fencing facts.

No session expires in the store. A node is gone when this process has seen its renewals stand still for their ttl, on
its own boot clock. So a process that has only begun to watch a node calls it live.

**The taint** becomes a fencing fact about a node's last boot, if that boot is gone, and its own machine has a taint
that is newer than its last renewal. So a forgotten taint does not fence the next boot, nor a node that ran on under it.
If that renewal saw a taint, a later one counts once somebody has recorded the Node without any. No clocks are compared.
A deleted Node proves nothing. Each fact is written into the session's own object, so of a fact and a renewal only one
can win.
A node checks for the taint of a neighbour and of any node that blocks it. ``taints.py`` watches all the others.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import replace

from enforcer.model.deadlines import margin_s
from enforcer.model.lease import UNREADABLE, Holder
from enforcer.stores.etcd.records import utc_now
from enforcer.stores.exclusion import NodeLiveness
from enforcer.stores.kubernetes.connection.api import Json, KubernetesApi
from enforcer.stores.kubernetes.nodes import ring
from enforcer.stores.kubernetes.nodes.node_info import node_info
from enforcer.stores.kubernetes.objects import ObjectClient, StoredObject, decoding, name_of
from enforcer.stores.kubernetes.records import NodeSession, last_renewal, system_uuid
from enforcer.util.clock import boot_ns
from enforcer.util.errors import StoreUnavailable

log = logging.getLogger(__name__)
TAINT = "node.kubernetes.io/out-of-service"
_PAGE = 2000  # the sessions of retired nodes stay, and must not add requests to a grant that reads marks
_CLOSE_NS = 90_000_000_000  # three sweeps


class SessionTracker:
    """Remembers the last session that it has read of each node. Every request raises StoreUnavailable."""

    def __init__(self, api: KubernetesApi, me: Holder) -> None:
        self._api, self._me, self._objects = api, me, ObjectClient(api, "NodeSession", "node")
        self._last: dict[str, tuple[NodeSession, int, int]] = {}  # the same since when, and when it was asked for
        self.seen_renewing: dict[str, bool] = {}  # by node: its last renewal came between two close reads

    def last(self, node: str) -> NodeSession | None:
        """Return a node's session as it was last read."""
        return self._last[node][0] if node in self._last else None

    async def get(self, node: str, *, lenient: bool = False) -> NodeSession | None:
        """Read one. ``lenient``: another node's malformed session counts as live, and must not be written."""
        asked_ns = boot_ns()
        session = await self._objects.get_decoded(
            node, NodeSession.read, self._placeholder if lenient else lambda _: None
        )
        if session is None:
            self._last.pop(node, None)
            return None
        return self._record_read(session, asked_ns)

    def _placeholder(self, stored: StoredObject) -> NodeSession | None:
        return None if stored.of == self._me.node else NodeSession.read(replace(stored, spec={"boot": UNREADABLE}))

    async def ensure(self, node: str) -> NodeSession:
        asked_ns = boot_ns()
        return self._record_read(NodeSession.read(await self._objects.ensure(node)), asked_ns)

    async def read_all(self, *, lenient: bool = False) -> list[NodeSession]:
        asked_ns = boot_ns()
        placeholder = self._placeholder if lenient else lambda _: None
        listed = await self._objects.all_decoded(NodeSession.read, placeholder, page=_PAGE)
        found = [self._record_read(each, asked_ns) for each in listed]
        self._last = {each.holder.node: self._last[each.holder.node] for each in found}
        return found

    async def labelled(self, selector: str) -> list[NodeSession]:
        """List some sessions, as ``ObjectClient.list_readable`` does."""
        found = []
        for stored in await self._objects.list_readable(selector):
            with suppress(StoreUnavailable):
                found.append(NodeSession.read(stored))
        return found

    async def list_and_track(self, selectors: Iterable[str]) -> list[NodeSession]:
        """List the sessions with one of these labels, and forget all others."""
        asked_ns = boot_ns()
        found = [self._record_read(each, asked_ns) for selector in selectors for each in await self.labelled(selector)]
        self._last = {each.holder.node: self._last[each.holder.node] for each in found}
        return found

    async def change(self, old: NodeSession, *, labels: Iterable[str] = (), **fields: object) -> NodeSession | None:
        """Write these fields, and these labels of ``ring.py``. None if the session has changed."""
        asked_ns = boot_ns()
        stored = await self._objects.swap(ring.with_position_label(old.stored), old.stored.spec | fields, labels)
        return None if stored is None else self._record_read(NodeSession.read(stored), asked_ns)

    async def fence(self, old: NodeSession, boot_id: str, by: str) -> NodeSession | None:
        """Record that a boot is proven silent. None if the session has changed."""
        return await self.change(old, fenced={boot_id: {"by": by, "at": utc_now()}} | old.stored.spec.get("fenced", {}))

    async def is_tainted(self, node: str) -> bool:
        """True if the Node exists and has the taint."""
        return has_taint(node, await self._api.get(node_path(node)))

    async def read_liveness(self, nodes: Collection[str]) -> NodeLiveness:
        """Read the sessions of these nodes, and the taints of those that are gone."""
        for node in nodes:
            await self.get(node, lenient=True)
        await self.apply_taints(nodes)
        return self.known_liveness(nodes)

    async def apply_taints(self, nodes: Iterable[str]) -> None:
        """Turn the taints of nodes that were gone at the last read into fencing facts.

        It also records the taints that were removed.
        """
        for session in [self._last[node][0] for node in nodes if node in self._last]:
            node, boot_id = session.holder.node, session.holder.boot_id
            settled = not boot_id or boot_id in session.fenced or (node, boot_id) == (self._me.node, self._me.boot_id)
            if settled or (self.left_s(session) and not session.saw_taint):
                continue
            if not has_taint_changed(session, await self._api.get(node_path(node))):
                continue
            if session.saw_taint:
                done = await self.change(session, untainted=last_renewal(session.stored))
            elif done := await self.fence(session, boot_id, f"the taint {TAINT}"):
                log.warning("boot %s of %s is gone and has the taint %s: it counts as fenced", boot_id, node, TAINT)
            if not done:
                await self.get(node)

    def known_liveness(self, nodes: Iterable[str]) -> NodeLiveness:
        """Return the liveness of these nodes by the last reads."""
        present, fenced = dict[str, Holder](), set[tuple[str, str]]()
        for session in (self._last[node][0] for node in nodes if node in self._last):
            holder, live = session.holder, bool(self.left_s(session))
            present |= {holder.node: holder} if live else {}
            # The proof that earlier boots are over stays true when the boot that gave it is gone too.
            fenced |= {(holder.node, boot) for boot in (*session.fenced, *(() if live else holder.after or ()))}
        return NodeLiveness(present, fenced)

    def left_s(self, session: NodeSession) -> float:
        """Return the seconds without a renewal after which a session just read is gone; 0 if it is."""
        if not session.holder.boot_id or session.holder.boot_id in session.fenced:
            return 0.0
        if session.holder.boot_id == UNREADABLE:
            return math.inf
        return max(0.0, session.ttl_s + margin_s(session.ttl_s) - self.unrenewed_s(session))

    def unrenewed_s(self, session: NodeSession) -> float:
        """Return the seconds for which a session just read has been seen without a renewal."""
        last, since_ns, asked_ns = self._last.get(session.holder.node, (session, 0, 0))
        return (asked_ns - since_ns) / 1e9 if _renewal(last) == _renewal(session) else 0.0

    def _record_read(self, session: NodeSession, asked_ns: int) -> NodeSession:
        last, since_ns, before_ns = self._last.get(session.holder.node, (None, 0, 0))
        same = last is not None and _renewal(last) == _renewal(session)
        if last is not None and not same:
            self.seen_renewing[session.holder.node] = asked_ns - before_ns <= _CLOSE_NS
        self._last[session.holder.node] = session, since_ns if same else boot_ns(), asked_ns
        return session


def node_path(node: str) -> str:
    """Make the path of a Node."""
    return f"/api/v1/nodes/{name_of(node)}"


def has_taint(node: str, found: Json | None) -> bool:
    """Return True if a Node exists and has the taint. Raises StoreUnavailable."""
    with decoding("Node", node):
        return any(taint["key"] == TAINT for taint in (found or {}).get("spec", {}).get("taints") or ())


def has_taint_changed(session: NodeSession, found: Json | None) -> bool:
    """Return True if the taint of this boot's machine has come or gone since its last renewal.

    Raises StoreUnavailable.
    """
    node = session.holder.node
    uuids = {system_uuid(session), node_info(node, found).system_uuid} - {""}
    return found is not None and len(uuids) < 2 and has_taint(node, found) != session.saw_taint


def _renewal(session: NodeSession) -> tuple[int, str]:
    """Identify a renewal by its beat and time, because after a restore a beat can recur."""
    return session.beat, session.renewed
