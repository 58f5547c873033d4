# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds other nodes that see this node's LUNs, at a cost that does not grow with the cluster.

One other node is enough to know that a LUN is shared, and one of each guard mode (``guard_modes.py``) to know whether
it is protected. So a node keeps few *neighbours*, and publishes what it knows. A node with a new LUN or a new guard
mode publishes that, and then lists all who see the LUN. It notifies those who do not know yet, by the label ``tells``
on its own record, for which they search. A node that loses its last neighbour of some kind publishes that first, and
lists then. So of two nodes that see one LUN, the later writer finds the other.

**A shared LUN** is announced until the other node knows it, because that decides what is guarded. **A guard mode** is
news for every node that sees the LUN, and many of them may be dead. So it is announced only for a while, and only if no
other node announces it already. A node that was away for that long lists again.

Of the nodes with one guard mode, the neighbour is the next on the ring (``ring.py``). So the loss of a node makes few
others list, and each node is watched by one that guards alike. If it falls silent, that one notifies the others.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from enforcer.model.deadlines import SECOND_NS
from enforcer.model.disks.disk_content import contents_in, needs_comparison
from enforcer.model.disks.disk_facts import claims_in
from enforcer.model.lease import Holder
from enforcer.stores.conflict_board import DoubleUse
from enforcer.stores.kubernetes.connection.api import Json
from enforcer.stores.kubernetes.nodes import guard_modes, ring
from enforcer.stores.kubernetes.nodes.absences import AbsenceEstimator
from enforcer.stores.kubernetes.nodes.guard_modes import (
    DEPARTED,
    DETACHED,
    SILENT,
    UNKNOWN,
    LunGuardMode,
    Sharer,
    luns_of,
)
from enforcer.stores.kubernetes.objects import label
from enforcer.stores.kubernetes.own_record import SEES, TAKES, TELLS, OwnRecord
from enforcer.stores.kubernetes.records import NodeDisk, write_use
from enforcer.util.clock import boot_ns

MAX_SINGLE_LISTS = 32  # for more new LUNs than this, one list of all records costs less than a list for each
_NOTIFY_NS = 150 * SECOND_NS  # five sweeps
_AWAY_NS = 120 * SECOND_NS  # without a refresh; then this node may have missed a notification
_SPREAD_NS = 300_000_000  # for each record of a list: after an outage, not all nodes may list at once

_SharersByNode = dict[str, Sharer]


@dataclass(slots=True)
class _NeighbourChoice:
    """The neighbour for each guard mode.

    ``misses``: the silent nodes that this one watches, with their LUNs.
    """

    nodes: dict[LunGuardMode, str] = field(default_factory=dict)
    misses: dict[str, frozenset[str]] = field(default_factory=dict)

    def news(self, me: Sharer) -> frozenset[LunGuardMode]:
        """List all of which this node must notify the others."""
        return me.takes | {(lun, SILENT) for luns in self.misses.values() for lun in luns}


class NeighbourTracker:
    """Publishes this node's record, and keeps those of its neighbours.

    Every method raises StoreUnavailable.
    """

    def __init__(self, me: Holder, own: OwnRecord, absences: AbsenceEstimator) -> None:
        self._me, self._own = me, own
        self._absences = absences
        self.records: dict[str, NodeDisk] = {}
        self.absence_by_node: dict[str, str] = {}  # the absence of each node whose session the last refresh has read
        self._published: Json = {}
        self._choice = _NeighbourChoice()
        self._announced = frozenset[LunGuardMode]()  # the news for which the others were listed
        self._uid = ""  # of the record in which that news stood
        self._sought = set[LunGuardMode]()  # guard modes whose last known node has gone
        self._notify_until: dict[str, int] = {}  # node -> until when
        self._other_notifiers: dict[LunGuardMode, str] = {}  # the node that publishes this news instead of this one
        self._largest_list = 0
        self._refreshed_ns = boot_ns()
        self._list_again_ns = 0
        self._lock = asyncio.Lock()

    async def publish(self, entries: Collection[str], policy: str) -> None:
        """Publish what this node sees, and find the nodes that see its new LUNs."""
        me = self._me
        self._published = {"boot": me.boot_id, "session": me.session, "luns": sorted(entries), "policy": policy}
        await self.refresh()

    async def publish_conflicts(self, uses: Sequence[DoubleUse]) -> None:
        """Publish this node's conflicts, as the ConflictBoard does."""
        await self._own.change(lambda _: {"uses": [*map(write_use, uses)]})
        await self.refresh()

    async def refresh(self) -> None:
        """Read the neighbours again, and the nodes that notify this one."""
        if not self._published:
            return
        async with self._lock:
            self.absence_by_node = {}
            me = Sharer.read(await self._own.change(self._with_published))  # somebody may have deleted the record
            if (uid := me.record.stored.metadata["uid"]) != self._uid:
                self._uid, self._announced = uid, frozenset()  # no node that has listed meanwhile has found this one
            found = await self._read_known()
            choice = await self._choose(me, found)
            self._note_losses(me, choice, found)
            written = None
            if (unannounced := choice.news(me) - self._announced) or self._sought:
                written = await self._own.change(lambda _: guard_modes.encode_fields(me, choice.nodes, choice.misses))
                luns = luns_of(unannounced)
                found |= await self._list(luns, written.stored.version)
                choice = await self._choose(me, found)
                unannounced = frozenset(each for each in choice.news(me) - self._announced if each[0] in luns)
                await self._start_notifying(me, unannounced, found)
            await self._publish_choice(me, choice, found)
            self._announced |= unannounced
            if written is not None:  # the list may have shown that a neighbour has changed
                self._note_losses(Sharer.read(written), choice, found)

    def _with_published(self, now: NodeDisk) -> Json:
        """Add the fields that must change in the same write as the LUNs and the state."""
        if all((now.stored.spec.get(key) or None) == (value or None) for key, value in self._published.items()):
            return {}
        before = Sharer.read(now)
        after = Sharer.read(NodeDisk.read(replace(now.stored, spec=now.stored.spec | self._published), now))
        return self._published | guard_modes.encode_fields(after, before.knows, before.misses)

    async def _read_known(self) -> _SharersByNode:
        notifiers = await self._own.list_records(TELLS, self._me.node, since=0, lenient=True)
        found = {each.holder.node: Sharer.read(each) for each in notifiers}
        for node in self.records:
            found.pop(node, None)
            await self._read_into(found, [node])
        return await self._with_missed(found)

    async def _with_missed(self, found: _SharersByNode) -> _SharersByNode:
        await self._read_into(found, {node for each in found.values() for node in each.misses} - found.keys())
        found.pop(self._me.node, None)
        return found

    async def _read_into(self, found: _SharersByNode, nodes: Iterable[str]) -> None:
        for node in nodes:
            if record := await self._own.read_other(node):
                found[node] = Sharer.read(record)

    async def _choose(self, me: Sharer, found: _SharersByNode) -> _NeighbourChoice:
        choice = _NeighbourChoice()
        guards = me.guarding_modes
        missed = {node for each in found.values() for node in each.misses}
        missed |= {node for (_, mode), node in self._choice.nodes.items() if mode == SILENT}
        for node in sorted(found, key=partial(ring.distance, self._me.node)):
            common = found[node].record.sees & me.record.sees
            takes = found[node].takes if me.has_state else {(lun, UNKNOWN) for lun in common}
            new = {each for each in takes if each[0] in common and each not in choice.nodes}
            silent = {(lun, SILENT) for lun in common}
            if not new and not (me.has_state and node in missed and not silent <= choice.nodes.keys()):
                continue
            absence = await self._absence(found[node]) if me.has_state else ""
            if absence == DEPARTED:
                new = {(lun, DEPARTED) for lun in common}  # it must not stand for the others with its guard mode
            elif absence == SILENT:
                if watched := luns_of(new & guards).difference(*choice.misses.values()):
                    choice.misses[node] = watched
                new = (new - found[node].guarding_modes) | silent
            choice.nodes = dict.fromkeys(new, node) | choice.nodes
        return choice

    async def _absence(self, other: Sharer) -> str:
        node = other.record.holder.node
        if node not in self.absence_by_node:
            self.absence_by_node[node] = await self._absences.absence_of(other.record)
        return self.absence_by_node.get(node, "")

    def _note_losses(self, me: Sharer, choice: _NeighbourChoice, found: _SharersByNode) -> None:
        """Note what must be listed. That outlasts a failure of the list."""
        distance_to = partial(ring.distance, self._me.node)
        lost = me.knows - choice.nodes.keys()
        unshared = luns_of(lost) - luns_of(choice.nodes)
        again = {each for each in me.takes if each[0] in unshared or each in lost}
        for each in me.guarding_modes & choice.nodes.keys() & self._choice.nodes.keys():
            if distance_to(choice.nodes[each]) > distance_to(self._choice.nodes[each]):
                again.add(each)  # another node may be the next one now
        for node in self._choice.misses.keys() - choice.misses.keys():
            # It may have hidden another.
            again |= {each for each in me.guarding_modes if each[0] in self._choice.misses[node]}
        for each, node in self._other_notifiers.items():
            if node not in found or not found[node].announces(each):
                again.add(each)
        if me.has_state and boot_ns() - self._refreshed_ns > _AWAY_NS and not self._list_again_ns:
            self._list_again_ns = boot_ns() + random.randint(0, self._largest_list * _SPREAD_NS)
        if 0 < self._list_again_ns <= boot_ns():
            shared = luns_of(me.knows)
            again |= {each for each in me.takes if each[0] in shared}
            self._list_again_ns = 0
        self._refreshed_ns = boot_ns()
        self._announced = (self._announced & choice.news(me)) - again
        self._sought |= {each for each in lost if each[1] != DEPARTED}

    async def _list(self, luns: Collection[str], since: int) -> _SharersByNode:
        """List all nodes that see these LUNs, and those with a sought guard mode on others."""
        queries = [(lun, "") for lun in luns]
        for lun, mode in (each for each in self._sought if each[0] not in luns):
            queries.append((lun, "!" + label(TAKES, "") if mode == UNKNOWN else label(TAKES, mode)))
        found: _SharersByNode = {}
        for lun, also in queries if len(queries) <= MAX_SINGLE_LISTS else [("", "")]:
            listed = await self._own.list_records(
                SEES if lun else "", lun, since=since if lun else None, also=also, lenient=True
            )
            found |= {x.holder.node: Sharer.read(x) for x in listed if x.holder.node not in found}
            self._largest_list = max(self._largest_list, len(listed))
        return await self._with_missed(found)

    async def _start_notifying(self, me: Sharer, news: frozenset[LunGuardMode], found: _SharersByNode) -> None:
        """Start to notify the nodes that lack the news, and those that must watch this one."""
        notifiers = sorted((x for x in found.values() if x.record.tells), key=lambda x: -len(x.record.tells))
        notifier_of = {each: await self._find_notifier(each, notifiers) for each in news}
        self._other_notifiers = {each: node for each, node in self._other_notifiers.items() if each not in news}
        to_notify = set(await self._watchers(news & me.guarding_modes, found))
        to_notify |= _nodes_to_compare(me, found)  # each of them must answer, whatever its guard mode
        for node, other in found.items():
            for each in other.lacks(news):
                if (notifier := notifier_of[each]) is not None and node in notifier.tells:
                    self._other_notifiers[each] = notifier.holder.node
                else:
                    to_notify.add(node)
        self._notify_until |= dict.fromkeys(to_notify, boot_ns() + _NOTIFY_NS)

    async def _find_notifier(self, news: LunGuardMode, notifiers: Iterable[Sharer]) -> NodeDisk | None:
        """Find a running node that announces this news already.

        A detached node relies on none: it would not see that one stop.
        """
        for other in notifiers if news[1] != DETACHED else ():
            if other.announces(news) and not await self._absence(other):
                return other.record
        return None

    async def _watchers(self, guards: frozenset[LunGuardMode], found: Mapping[str, Sharer]) -> list[str]:
        """Find the last live node before this one on the ring, for each of these guard modes."""
        watchers = []
        for node in sorted(found, key=lambda node: ring.distance(node, self._me.node)):
            if guards & found[node].takes and not await self._absence(found[node]):
                watchers.append(node)
                guards -= found[node].takes
        return watchers

    async def _publish_choice(self, me: Sharer, choice: _NeighbourChoice, found: _SharersByNode) -> None:
        """Publish the result, and keep the records that matter.

        Those are of the neighbours, of all that must be notified, and of all that may use a disk without a lease.
        """
        mine = me.record
        self._notify_until = {node: until_ns for node, until_ns in self._notify_until.items() if boot_ns() < until_ns}
        self._other_notifiers = {
            each: node for each, node in self._other_notifiers.items() if node in found and found[node].record.tells
        }
        unaware = {node for node, each in found.items() if each.considers_unshared(mine.sees)}
        to_notify = {*unaware, *self._notify_until, *(node for use in mine.uses for node in use.holders)} - {
            self._me.node
        }
        await self._own.change(
            lambda _: guard_modes.encode_fields(me, choice.nodes, choice.misses) | {"tells": sorted(to_notify)}
        )
        kept = {*choice.nodes.values(), *choice.misses, *self._other_notifiers.values(), *unaware}
        kept |= {node for node, each in found.items() if each.record.uses and each.record.sees & mine.sees}
        kept |= {node for node, each in found.items() if claims_in(each.record.entries) & mine.sees}
        kept |= _nodes_to_compare(me, found)
        self.records = {node: found[node].record for node in sorted(kept)}
        self._choice = choice
        self._sought.clear()


def _nodes_to_compare(me: Sharer, found: _SharersByNode) -> set[str]:
    """Name the nodes that may have a disk of this one although no name of the hardware says so."""
    mine = contents_in(me.record.entries)
    return {node for node, each in found.items() if mine and needs_comparison(mine, each.record.entries)}
