# SPDX-License-Identifier: GPL-2.0-or-later
"""Retires the nodes whose Node is deleted, if they were fenced or drained.

A deleted Node proves nothing, so no lease goes here unless its boot is fenced or proven over. A *drained* node may only
be cut off. But it has nothing in use, and its gate lets it use no guarded disk before it has a session again. That
renewal ends the retirement.

The label ``settled`` proves the silence: a watcher writes it after a ttl (``taints.py``), and each renewal removes it.

Each node looks after the settled sessions between itself and the next node on the ring that does so too. So it covers
for older versions, and no session is read by all nodes. A node that is refused a disk looks at those in its way sooner.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping

from enforcer.model.disks import disk_facts
from enforcer.model.lease import UNHEARD, UNREADABLE, Holder, Lease, NodeRecord
from enforcer.model.node_state import Gate, Guard
from enforcer.stores.kubernetes.connection.api import GROUP, Api, Json
from enforcer.stores.kubernetes.disk_leases import DiskLeases
from enforcer.stores.kubernetes.nodes import ring
from enforcer.stores.kubernetes.nodes.stances import state_in
from enforcer.stores.kubernetes.nodes.standing import Standing
from enforcer.stores.kubernetes.own_record import SEES, OwnRecord
from enforcer.stores.kubernetes.records import NodeDisk, NodeSession
from enforcer.stores.kubernetes.sessions import Sessions, node_path
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
TTLS_BETWEEN_LOOKS = 3
_DONE = f"is.{GROUP}/retired"  # its NodeDisk is gone too, so nobody lists it any more


class Departures:
    """It has readers of its own, because no grant may go by a read that can be old.

    ``retired(sentence)`` hears of each retirement by this node.
    """

    def __init__(self, api: Api, me: Holder, standing: Standing, retired: Callable[[str], None]) -> None:
        self._api = api
        self._me = me
        self._standing = standing
        self._retired = retired
        self._records = OwnRecord(api, me)
        self._successors = Sessions(api, me)
        self._within = ring.WHOLE >> 12  # it widens, so that no start lists a large cluster
        self._troubles: set[str] = set()

    async def look(self) -> None:
        """Retire those in this node's stretch of the ring. Raises nothing."""
        sessions, troubles = Sessions(self._api, self._me), set()
        try:
            await self._measure_stretch()
            settled = await sessions.only(ring.following(self._me.node, self._within, f"{ring.SETTLED},!{_DONE}"))
        except EnforcerError:
            return  # the round reports a store that does not answer
        for session in settled:
            try:
                await self._retire(sessions, session)
            except EnforcerError as error:
                troubles.add(str(error))
        for trouble in sorted(troubles - self._troubles):
            log.info("a node that may have left is not retired: %s", trouble)
        self._troubles = troubles

    async def _measure_stretch(self) -> None:
        node = self._me.node
        while True:
            found = await self._successors.only(ring.following(node, self._within, ring.RETIRING))
            if running := [each.holder.node for each in found if self._successors.left_s(each)]:
                self._within = max(1, min(ring.distance(node, each) for each in running))
                return
            if self._within == ring.WHOLE:
                return
            self._within = min(ring.WHOLE, 4 * self._within)

    async def only_fenced(
        self, seen: Mapping[str, frozenset[str]], counts: Callable[[str, NodeRecord], bool] = lambda *_: True
    ) -> dict[str, frozenset[str]]:
        """Select the LUNs that no other node sees unless it is fenced. Raises EnforcerError.

        ``seen`` has only the neighbours, and one of those may stand for any number of other nodes.
        Of those other nodes, only the ones must be fenced for which ``counts(lun, record)`` holds.
        """
        sessions = Sessions(self._api, self._me)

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
        sessions = Sessions(self._api, self._me)
        session = await sessions.get(node, lenient=True)
        return session is not None and await self._retire(sessions, session)

    async def _retire(self, sessions: Sessions, session: NodeSession) -> bool:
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
        self._retired(f"{node} is retired: its Node was deleted, and {why}")
        return True

    async def _is_idle(self, session: NodeSession, record: NodeDisk | None) -> bool:
        """Tell whether no boot that a node's records name can write. An earlier one may be another machine's."""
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
        """Remove those of boots that are over. False, and nothing is removed, unless the node can be retired."""
        node, disk_leases = session.holder.node, DiskLeases(self._api, self._me.node)

        def goes(lease: Lease) -> bool:
            return lease.holder.node == node and _is_over(session, lease.holder.boot_id)

        disks = await disk_leases.all(node)
        if any(lease.holder.node == node and not goes(lease) for disk in disks for lease in disk.leases):
            return False
        await self._standing.check()  # after all reads: a restored store may lack a lease
        if self._standing.joining or await self._api.get(node_path(node)) is not None:
            return False
        for disk in disks:
            await disk_leases.remove(disk.stored.of, goes)
        return True

    async def _others_on(self, lun: str, node: str) -> list[NodeDisk]:
        return [x for x in await self._records.others(SEES, lun, since=0, lenient=True) if x.holder.node != node]


def _is_fenced(session: NodeSession) -> bool:
    return session.holder.boot_id in session.fenced or _is_off_since_a_rebuild(session)


def _is_over(session: NodeSession, boot_id: str) -> bool:
    return boot_id in session.fenced or session.holder.follows(boot_id) or _is_off_since_a_rebuild(session)


def _is_off_since_a_rebuild(session: NodeSession) -> bool:
    """That confirmation is for all boots of the node. A renewal clears ``unheard``."""
    return bool(session.unheard) and UNHEARD + session.unheard in session.fenced


def _facts_for_last_boot(session: NodeSession) -> dict[str, Json]:
    """Give a confirmation for a rebuild to the last boot too. The marks on its disks are excused only by that boot."""
    if not _is_off_since_a_rebuild(session):
        return {}
    facts = session.stored.spec["fenced"]
    return {"fenced": {session.holder.boot_id: facts[UNHEARD + session.unheard]} | facts}


def _was_drained(record: NodeDisk) -> bool:
    """True if its boot enforced, and has said that it uses no disk but its system's. No node before 0.5.0 says so."""
    told, state = disk_facts.read(record.entries), state_in(record.entries, record.holder.boot_id)
    if state is None or state.gate is not Gate.ON or state.mode != "enforce":
        return False
    guards = {guard for lun in state.guards.values() for guard in (lun.whole, *(each for _, each in lun.parts))}
    return Guard.AUDIT not in guards and told.unleased == frozenset() and all(use.system for use in told.uses)


def _system_luns(record: NodeDisk) -> set[str]:
    return {use.resource.lun for use in disk_facts.uses_in(record.entries) if use.system}


def _other_names(record: NodeDisk | None) -> list[str]:
    """Pick the entries that tie the marks on its disks to a node. Its fencing must still excuse those."""
    told = disk_facts.read(record.entries if record else ())
    named = disk_facts.Published(frozenset(), host=told.host, system_id=told.system_id)
    return sorted(named.entries()) if told.host or told.system_id else []
