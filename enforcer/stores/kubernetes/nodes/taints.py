# SPDX-License-Identifier: GPL-2.0-or-later
"""Records the taint of a dead node as a fencing, even if no pod or node wants its disks.

Operators remove the taint, or the Node, once the old pods are gone. So each node has *wards*: the sessions that follow
it on the ring, up to the first that renews and watches too. Dead nodes, older versions and nodes without a daemon do
not end that stretch. So every session has one watcher as long as any node watches, and a death wakes only that one.

A quiet node reads a few sessions in each quarter of a ttl. While a ward is silent or has renewed under a taint, it
reads them and the ward's Node in each round. It records a taint at first sight, under the conditions of
``stores/kubernetes/sessions.py``, because an operator may leave it for only a few seconds. All times are of this node's
boot clock.

A ward is *settled* when no taint can free anything. Then nobody reads it until it renews again.

The reads come from the server's memory, and may be old. That frees nothing: the fencing reads the taint again, and its
write fails if the session has changed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from pathlib import Path

from enforcer.model.deadlines import SECOND_NS
from enforcer.model.disks.disk_content import has_claim_of_boot
from enforcer.model.disks.disk_facts import uses_in
from enforcer.model.lease import Holder
from enforcer.model.node_state import GuardLevel, LunGuard
from enforcer.stores.kubernetes.connection.api import KubernetesApi
from enforcer.stores.kubernetes.disk_leases import DiskLeaseObjects
from enforcer.stores.kubernetes.nodes import ring
from enforcer.stores.kubernetes.nodes.guard_modes import state_in
from enforcer.stores.kubernetes.objects import ObjectClient
from enforcer.stores.kubernetes.records import NodeDisk, NodeSession
from enforcer.stores.kubernetes.sessions import SessionTracker, has_taint_changed, node_path
from enforcer.util.clock import boot_ns
from enforcer.util.errors import StoreUnavailable

log = logging.getLogger(__name__)
SCANS_PER_TTL = 4
_AHEAD = 3  # watchers whose sessions are read, so that the silence of nodes that die together is timed together
_LONG_GONE_TTLS = 15  # after these, only a node that keeps a disk from the others is still watched
_MAX_PLACED = 100  # sessions of an older version, in one sweep
_UNGUARDED = LunGuard(GuardLevel.OFF)


class TaintWatcher:
    """One node's watch for taints.

    It has its own ``SessionTracker``, because no grant may depend on a read that can be old.
    """

    def __init__(
        self, api: KubernetesApi, me: Holder, disk_leases: DiskLeaseObjects, ttl_s: float, run_dir: Path
    ) -> None:
        self._api = api
        self._node = me.node
        self._sessions = SessionTracker(api, me)
        self._disk_leases = disk_leases
        self._records = ObjectClient(api, "NodeDisk", "node")
        self._pause_ns = int(ttl_s / SCANS_PER_TTL * SECOND_NS)
        self._run_dir = run_dir
        self._within = ring.FULL_CIRCLE >> 12  # it widens, so that no start lists a large cluster
        self._has_suspects = False  # at the last check that got its list
        self._next_ns = 0
        self._last_error = ""
        self._lock = asyncio.Lock()  # the metrics check too
        self._holders: set[str] = set()  # wards that have left, and keep disks from the others

    async def watch(self, *, sweeps: bool) -> None:
        """Check the wards, if that is due or this round sweeps.

        Raises nothing: no lease here depends on it.
        """
        if (sweeps or boot_ns() >= self._next_ns) and not self._lock.locked():
            async with self._lock:
                await self._watch(sweeps=sweeps)

    async def _watch(self, *, sweeps: bool) -> None:
        try:
            urgent = await self._scan(sweeps=sweeps)
            ring.record_watch(self._run_dir)
            for session in (await self._sessions.labelled(ring.UNPLACED))[:_MAX_PLACED] if sweeps else ():
                urgent |= await self._sessions.change(session) is not None
            self._last_error = ""
        except (StoreUnavailable, OSError) as error:
            if not self._last_error:
                log.warning("the taints of other nodes are not watched: %s", error)
            self._last_error = str(error)
            urgent = self._has_suspects
        self._next_ns = 0 if urgent else boot_ns() + self._pause_ns

    async def _scan(self, *, sweeps: bool) -> bool:
        """Check the wards once. Return True if the next round must check again."""
        to_check = [ward for ward in await self._wards() if self._is_suspect(ward) or not _may_need_fencing(ward)]
        self._has_suspects = any(map(self._is_suspect, to_check))
        for ward in to_check:
            if await self._check_ward(ward, sweeps=sweeps) and await self._sessions.change(ward, labels=[ring.SETTLED]):
                await self._disk_leases.inherit(ward.holder.node)  # last, so that a damaged one fails only one check
        return self._has_suspects

    async def _wards(self) -> Sequence[NodeSession]:
        while True:
            found = await self._sessions.list_and_track(ring.selectors_after(self._node, self._within))
            found.sort(key=lambda session: ring.distance(self._node, session.holder.node))
            watchers = [session for session in found if self._is_watcher(session)]
            wards = found[: found.index(watchers[0]) + 1] if watchers else found
            wanted = _AHEAD + 2 * sum(map(self._is_silent, wards))  # a long row of dead nodes takes few steps
            if len(watchers) >= wanted:
                self._within = max(1, ring.distance(self._node, watchers[wanted - 1].holder.node))
                return wards
            if self._within == ring.FULL_CIRCLE:
                return wards
            self._within = min(ring.FULL_CIRCLE, 4 * self._within)

    def _is_silent(self, session: NodeSession) -> bool:
        return self._sessions.unrenewed_s(session) >= session.ttl_s / SCANS_PER_TTL

    def _is_suspect(self, session: NodeSession) -> bool:
        return session.saw_taint or self._is_silent(session)

    async def _holds_disks(self, node: str, *, sweeps: bool, has_node: bool) -> bool:
        """Return True if a node that has left still keeps disks from the others.

        It asks at once, because a disk may wait for the node's retirement, and again only in a sweep.
        """
        if sweeps or node not in self._holders:
            self._holders.discard(node)
            if await self._disk_leases.read_all(node, since=0) or (
                has_node and await self._has_disk_without_rule(node)
            ):
                self._holders.add(node)
        return node in self._holders

    async def _has_disk_without_rule(self, node: str) -> bool:
        """Return True if the node has a disk without a rule.

        Such a disk has no lease, but is refused elsewhere until the taint. That holds for an unused one too.
        """
        found = await self._records.get_decoded(node, NodeDisk.read, NodeDisk.read)  # a damaged one counts as empty
        if found is None:
            return False
        uses, state = uses_in(found.entries), state_in(found.entries, found.holder.boot_id)
        if any(not use.system for use in uses) or has_claim_of_boot(found.entries):
            return True
        if state is None:
            return False
        unguarded = {lun for lun in found.sees if state.guards.get(lun, _UNGUARDED).whole is GuardLevel.OFF}
        is_refused = any(each.code == "lun-without-rule" for each in state.findings)  # the default guards that one
        return is_refused or bool(unguarded - {use.resource.lun for use in uses})

    def _is_watcher(self, session: NodeSession) -> bool:
        return ring.WATCHING in session.stored.metadata["labels"] and not self._is_silent(session)

    async def _check_ward(self, ward: NodeSession, *, sweeps: bool) -> bool:
        """Record that the taint of a ward has come or gone. True if the ward is settled."""
        node = ward.holder.node
        is_gone = not self._sessions.left_s(ward)
        if not _may_need_fencing(ward):
            return is_gone or ward.retired
        found = await self._api.get(f"{node_path(node)}?resourceVersion=0")
        if has_taint_changed(ward, found):
            await self._sessions.apply_taints([node])
            return False
        # Few administrators retire the nodes that an autoscaler has deleted or stopped.
        has_left = found is None or self._sessions.unrenewed_s(ward) >= _LONG_GONE_TTLS * ward.ttl_s
        return is_gone and has_left and not await self._holds_disks(node, sweeps=sweeps, has_node=found is not None)


def _may_need_fencing(session: NodeSession) -> bool:
    """True if its last boot may still need a fencing."""
    return bool(session.holder.boot_id) and session.holder.boot_id not in session.fenced and not session.retired
