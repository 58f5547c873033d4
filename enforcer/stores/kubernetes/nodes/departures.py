# SPDX-License-Identifier: GPL-2.0-or-later
"""Retires the nodes whose Node is deleted, if they were fenced or drained.

A deleted Node proves nothing, so no lease goes here unless its boot is fenced or proven over. A *drained* node may only
be cut off. But it has nothing in use, and its gate lets it use no guarded disk before it has a session again. That
renewal ends the retirement.

The label ``settled`` proves the silence: a watcher writes it after a ttl (``taints.py``), and each renewal removes it.

Each node handles the settled sessions between itself and the next node on the ring that does so too. So it covers
for older versions, and no session is read by all nodes. A node that is refused a disk checks those that block it
sooner.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping

from enforcer.model.disks import disk_facts
from enforcer.model.lease import UNREADABLE, UNREPORTED, Holder, Lease, NodeRecord
from enforcer.model.node_state import GateState, GuardLevel
from enforcer.stores.kubernetes.connection.api import GROUP, Json, KubernetesApi
from enforcer.stores.kubernetes.disk_leases import DiskLeaseObjects
from enforcer.stores.kubernetes.nodes import ring
from enforcer.stores.kubernetes.nodes.guard_modes import state_in
from enforcer.stores.kubernetes.nodes.readiness import StoreReadiness
from enforcer.stores.kubernetes.own_record import SEES, OwnRecord
from enforcer.stores.kubernetes.records import NodeDisk, NodeSession
from enforcer.stores.kubernetes.sessions import SessionTracker, node_path
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
TTLS_BETWEEN_SCANS = 3
_DONE = f"is.{GROUP}/retired"  # its NodeDisk is gone too, so nobody lists it any more


class NodeRetirer:
    """Retires the nodes that have left the cluster.

    It has readers of its own, because no grant may depend on a read that can be old. ``on_retired(sentence)`` is called
    for each retirement by this node.
    """

    def __init__(
        self, api: KubernetesApi, me: Holder, readiness: StoreReadiness, on_retired: Callable[[str], None]
    ) -> None:
        self._api = api
        self._me = me
        self._readiness = readiness
        self._on_retired = on_retired
        self._records = OwnRecord(api, me)
        self._successors = SessionTracker(api, me)
        self._within = ring.FULL_CIRCLE >> 12  # it widens, so that no start lists a large cluster
        self._logged_problems: set[str] = set()

    async def scan(self) -> None:
        """Retire the departed nodes in this node's stretch of the ring. Raises nothing."""
        sessions, problems = SessionTracker(self._api, self._me), set()
        try:
            await self._measure_stretch()
            settled = await sessions.list_and_track(
                ring.selectors_after(self._me.node, self._within, f"{ring.SETTLED},!{_DONE}")
            )
        except EnforcerError:
            return  # the round reports a store that does not answer
        for session in settled:
            try:
                await self._retire(sessions, session)
            except EnforcerError as error:
                problems.add(str(error))
        for problem in sorted(problems - self._logged_problems):
            log.info("a node that may have left is not retired: %s", problem)
        self._logged_problems = problems

    async def _measure_stretch(self) -> None:
        node = self._me.node
        while True:
            found = await self._successors.list_and_track(ring.selectors_after(node, self._within, ring.RETIRING))
            if running := [each.holder.node for each in found if self._successors.left_s(each)]:
                self._within = max(1, min(ring.distance(node, each) for each in running))
                return
            if self._within == ring.FULL_CIRCLE:
                return
            self._within = min(ring.FULL_CIRCLE, 4 * self._within)

    async def luns_with_only_fenced_peers(
        self, seen: Mapping[str, frozenset[str]], counts: Callable[[str, NodeRecord], bool] = lambda *_: True
    ) -> dict[str, frozenset[str]]:
        """Select the LUNs that no other node sees unless it is fenced. Raises EnforcerError.

        ``seen`` has only the neighbours, and one of those may stand for any number of other nodes.
        Of those other nodes, only the ones must be fenced for which ``counts(lun, record)`` holds.
        """
        sessions = SessionTracker(self._api, self._me)

        async def fenced(node: str) -> NodeSession | None:
            session = sessions.last(node) or await sessions.get(node, lenient=True)
            return session if session is not None and _is_fenced(session) else None

        async def all_fenced(lun: str) -> bool:
            for node in seen[lun]:
                if not await fenced(node):
                    return False
            for record in await self._others_on(lun, self._me.node):
                is_unreadable = record.holder.boot_id == UNREADABLE
                if not counts(lun, NodeRecord(record.holder, record.policy, record.entries, False, "", is_unreadable)):
                    continue
                session = await fenced(record.holder.node)
                if session is None or not _is_over(session, record.holder.boot_id):
                    return False
            return True

        return {lun: nodes for lun, nodes in seen.items() if await all_fenced(lun)}

    async def retire(self, node: str) -> bool:
        """Retire one node, if that is due. True if it is retired now. Raises EnforcerError."""
        sessions = SessionTracker(self._api, self._me)
        session = await sessions.get(node, lenient=True)
        return session is not None and await self._retire(sessions, session)

    async def _retire(self, sessions: SessionTracker, session: NodeSession) -> bool:
        node, labels = session.holder.node, session.stored.metadata.get("labels") or {}
        if not session.holder.boot_id or ring.SETTLED not in labels:
            return False
        if not session.retired and await self._api.get(f"{node_path(node)}?resourceVersion=0") is not None:
            return False
        stored = await self._records.objects.get(node)
        record = NodeDisk.read(stored) if stored else None  # a malformed one raises: it may have a lease's only copy
        if session.retired and record is None:
            if _DONE not in labels:
                await sessions.change(session, labels=[ring.SETTLED, _DONE])
            return True
        if not await self._is_idle(session, record) or not await self._remove_leases(session):
            return False
        # The session comes first, because that write fails after a renewal. Any node can do the remaining steps.
        names, facts = _other_names(record), _facts_for_last_boot(session)
        done = await sessions.change(session, labels=[ring.SETTLED], retired=True, names=names, **facts)
        if done is None or (record is not None and not await self._records.objects.delete(record.stored)):
            return False
        await sessions.change(done, labels=[ring.SETTLED, _DONE])
        why = "it was fenced" if _is_fenced(session) else "it is silent and had nothing in use"
        self._on_retired(f"{node} is retired: its Node was deleted, and {why}")
        return True

    async def _is_idle(self, session: NodeSession, record: NodeDisk | None) -> bool:
        """Return True if no boot that a node's records name can write.

        An earlier one may be another machine's.
        """
        if record is None:
            return _is_fenced(session)
        boots = {use.boot_id for use in record.uses}
        boots.update(lease.holder.boot_id for copies in record.copies.values() for lease in copies)
        if not all(_is_over(session, boot) for boot in boots):
            return False
        if _is_fenced(session):
            return not record.holder.boot_id or _is_over(session, record.holder.boot_id)
        if record.holder.boot_id != session.holder.boot_id or not _was_drained(record):
            return False
        # Nearly every node has its system on a disk with a name. That use matters if another node could mount it.
        for lun in _system_luns(record):
            if any(lun not in _system_luns(other) for other in await self._others_on(lun, session.holder.node)):
                return False
        return True

    async def _remove_leases(self, session: NodeSession) -> bool:
        """Remove the node's leases of boots that are over.

        False, and nothing is removed, unless the node can be retired.
        """
        node, disk_leases = session.holder.node, DiskLeaseObjects(self._api, self._me.node)

        def is_removable(lease: Lease) -> bool:
            return lease.holder.node == node and _is_over(session, lease.holder.boot_id)

        disks = await disk_leases.read_all(node)
        if any(lease.holder.node == node and not is_removable(lease) for disk in disks for lease in disk.leases):
            return False
        await self._readiness.check()  # after all reads: a restored store may lack a lease
        if self._readiness.join_wait_reason or await self._api.get(node_path(node)) is not None:
            return False
        for disk in disks:
            await disk_leases.remove(disk.stored.of, is_removable)
        return True

    async def _others_on(self, lun: str, node: str) -> list[NodeDisk]:
        return [x for x in await self._records.list_records(SEES, lun, since=0, lenient=True) if x.holder.node != node]


def _is_fenced(session: NodeSession) -> bool:
    return session.holder.boot_id in session.fenced or _is_off_since_a_rebuild(session)


def _is_over(session: NodeSession, boot_id: str) -> bool:
    return boot_id in session.fenced or session.holder.follows(boot_id) or _is_off_since_a_rebuild(session)


def _is_off_since_a_rebuild(session: NodeSession) -> bool:
    """Return True if the node was confirmed off during a rebuild.

    That confirmation is for all boots of the node. A renewal clears ``unheard``.
    """
    return bool(session.unheard) and UNREPORTED + session.unheard in session.fenced


def _facts_for_last_boot(session: NodeSession) -> dict[str, Json]:
    """Extend a confirmation for a rebuild to the last boot.

    The marks on its disks are excused only by that boot.
    """
    if not _is_off_since_a_rebuild(session):
        return {}
    facts = session.stored.spec["fenced"]
    return {"fenced": {session.holder.boot_id: facts[UNREPORTED + session.unheard]} | facts}


def _was_drained(record: NodeDisk) -> bool:
    """Return True if its boot enforced, and published that it uses no disk but its system's.

    No node before 0.5.0 publishes that.
    """
    published, state = disk_facts.read(record.entries), state_in(record.entries, record.holder.boot_id)
    if state is None or state.gate is not GateState.ON or state.mode != "enforce":
        return False
    guards = {guard for lun in state.guards.values() for guard in (lun.whole, *(each for _, each in lun.parts))}
    return (
        GuardLevel.AUDIT not in guards
        and published.unleased == frozenset()
        and all(use.system for use in published.uses)
    )


def _system_luns(record: NodeDisk) -> set[str]:
    return {use.resource.lun for use in disk_facts.uses_in(record.entries) if use.system}


def _other_names(record: NodeDisk | None) -> list[str]:
    """Pick the entries that tie the marks on its disks to a node. Its fencing must still excuse those."""
    published = disk_facts.read(record.entries if record else ())
    named = disk_facts.PublishedFacts(frozenset(), host=published.host, system_id=published.system_id)
    return sorted(named.entries()) if published.host or published.system_id else []
