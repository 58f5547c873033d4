# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds other nodes that see this node's LUNs, at a cost that does not grow with the cluster.

One other node is enough to know that a LUN is shared, and one of each stance (``stances.py``) to know whether it is
protected. So a node keeps few *neighbours*, and publishes what it knows. A node with a new LUN or a new stance
publishes that, and then lists all who see the LUN. It ``tells`` those who do not know yet, by a label on its own
record, for which they look. A node that loses its last neighbour of some kind says so first, and lists then. So of two
nodes that see one LUN, the later writer finds the other.

**A shared LUN** is told until the other node knows it, because that decides what is guarded. **A stance** is news for
every node that sees the LUN, and many of them may be dead. So it is told only for a while, and only if no other node
tells it already. A node that was away for that long lists again.

Of the nodes with one stance, the neighbour is the next on the ring (``ring.py``). So the loss of a node makes few
others list, and each node is watched by one that guards alike. If it falls silent, that one tells the others.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from enforcer.model.deadlines import SECOND_NS
from enforcer.model.disks.disk_content import contents_in, have_to_compare
from enforcer.model.disks.disk_facts import claims_in
from enforcer.model.lease import Holder
from enforcer.stores.board import DoubleUse
from enforcer.stores.kubernetes.connection.api import Json
from enforcer.stores.kubernetes.nodes import ring, stances
from enforcer.stores.kubernetes.nodes.absences import Absences
from enforcer.stores.kubernetes.nodes.stances import DEPARTED, DETACHED, SILENT, UNKNOWN, Sharer, Stance, luns_of
from enforcer.stores.kubernetes.objects import label
from enforcer.stores.kubernetes.own_record import SEES, TAKES, TELLS, OwnRecord
from enforcer.stores.kubernetes.records import NodeDisk, write_use
from enforcer.util.clock import boot_ns

FEW = 32  # for more new LUNs than this, one list of all records costs less than a list for each
_TELL_NS = 150 * SECOND_NS  # five sweeps
_AWAY_NS = 120 * SECOND_NS  # without a refresh; then this node may have missed what it was told
_SPREAD_NS = 300_000_000  # for each record of a list: after an outage, not all nodes may list at once

_Found = dict[str, Sharer]


@dataclass(slots=True)
class _Choice:
    """The neighbour for each stance. ``misses``: the silent nodes that this one watches, with their LUNs."""

    nodes: dict[Stance, str] = field(default_factory=dict)
    misses: dict[str, frozenset[str]] = field(default_factory=dict)

    def news(self, me: Sharer) -> frozenset[Stance]:
        """List all that others must hear from this node."""
        return me.takes | {(lun, SILENT) for luns in self.misses.values() for lun in luns}


class Neighbours:
    """Publishes, and keeps the records of the neighbours. Every method raises StoreUnavailable."""

    def __init__(self, me: Holder, own: OwnRecord, absences: Absences) -> None:
        self._me, self._own = me, own
        self._absences = absences
        self.records: dict[str, NodeDisk] = {}
        self.heard: dict[str, str] = {}  # the absence of each node whose session the last refresh has read
        self._published: Json = {}
        self._choice = _Choice()
        self._met = frozenset[Stance]()  # the news for which the others were listed
        self._uid = ""  # of the record in which that news stood
        self._sought = set[Stance]()  # stances whose last known node has gone
        self._told: dict[str, int] = {}  # node -> until when
        self._relied: dict[Stance, str] = {}  # the node that tells this news instead of this one
        self._most_listed = 0
        self._refreshed_ns = boot_ns()
        self._list_again_ns = 0
        self._turn = asyncio.Lock()

    async def publish(self, entries: Collection[str], policy: str) -> None:
        """Write what this node sees, and meet those who see its new LUNs."""
        me = self._me
        self._published = {"boot": me.boot_id, "session": me.session, "luns": sorted(entries), "policy": policy}
        await self.refresh()

    async def post(self, uses: Sequence[DoubleUse]) -> None:
        """See Board.post."""
        await self._own.change(lambda _: {"uses": [*map(write_use, uses)]})
        await self.refresh()

    async def refresh(self) -> None:
        """Read the neighbours again, and those who have something to tell this node."""
        if not self._published:
            return
        async with self._turn:
            self.heard = {}
            me = Sharer.read(await self._own.change(self._with_published))  # somebody may have deleted the record
            if (uid := me.record.stored.metadata["uid"]) != self._uid:
                self._uid, self._met = uid, frozenset()  # no node that has listed meanwhile has found this one
            found = await self._read_known()
            choice = await self._choose(me, found)
            self._note_losses(me, choice, found)
            said = None
            if (unmet := choice.news(me) - self._met) or self._sought:
                said = await self._own.change(lambda _: stances.fields(me, choice.nodes, choice.misses))
                luns = luns_of(unmet)
                found |= await self._list(luns, said.stored.version)
                choice = await self._choose(me, found)
                unmet = frozenset(each for each in choice.news(me) - self._met if each[0] in luns)
                await self._tell(me, unmet, found)
            await self._keep(me, choice, found)
            self._met |= unmet
            if said is not None:  # the list may have shown that a neighbour has changed
                self._note_losses(Sharer.read(said), choice, found)

    def _with_published(self, now: NodeDisk) -> Json:
        """Add the fields that must change in the same write as the LUNs and the state."""
        if all((now.stored.spec.get(key) or None) == (value or None) for key, value in self._published.items()):
            return {}
        before = Sharer.read(now)
        after = Sharer.read(NodeDisk.read(replace(now.stored, spec=now.stored.spec | self._published), now))
        return self._published | stances.fields(after, before.knows, before.misses)

    async def _read_known(self) -> _Found:
        tellers = await self._own.others(TELLS, self._me.node, since=0, lenient=True)
        found = {each.holder.node: Sharer.read(each) for each in tellers}
        for node in self.records:
            found.pop(node, None)
            await self._read_into(found, [node])
        return await self._with_missed(found)

    async def _with_missed(self, found: _Found) -> _Found:
        await self._read_into(found, {node for each in found.values() for node in each.misses} - found.keys())
        found.pop(self._me.node, None)
        return found

    async def _read_into(self, found: _Found, nodes: Iterable[str]) -> None:
        for node in nodes:
            if record := await self._own.other(node):
                found[node] = Sharer.read(record)

    async def _choose(self, me: Sharer, found: _Found) -> _Choice:
        choice = _Choice()
        guards = me.guards
        missed = {node for each in found.values() for node in each.misses}
        missed |= {node for (_, stance), node in self._choice.nodes.items() if stance == SILENT}
        for node in sorted(found, key=partial(ring.distance, self._me.node)):
            common = found[node].record.sees & me.record.sees
            takes = found[node].takes if me.has_state else {(lun, UNKNOWN) for lun in common}
            new = {each for each in takes if each[0] in common and each not in choice.nodes}
            silent = {(lun, SILENT) for lun in common}
            if not new and not (me.has_state and node in missed and not silent <= choice.nodes.keys()):
                continue
            absence = await self._absence(found[node]) if me.has_state else ""
            if absence == DEPARTED:
                new = {(lun, DEPARTED) for lun in common}  # it must not stand for the others with its stance
            elif absence == SILENT:
                if watched := luns_of(new & guards).difference(*choice.misses.values()):
                    choice.misses[node] = watched
                new = (new - found[node].guards) | silent
            choice.nodes = dict.fromkeys(new, node) | choice.nodes
        return choice

    async def _absence(self, other: Sharer) -> str:
        node = other.record.holder.node
        if node not in self.heard:
            self.heard[node] = await self._absences.of(other.record)
        return self.heard.get(node, "")

    def _note_losses(self, me: Sharer, choice: _Choice, found: _Found) -> None:
        """Note what must be listed. That outlasts a failure of the list."""
        way = partial(ring.distance, self._me.node)
        lost = me.knows - choice.nodes.keys()
        unshared = luns_of(lost) - luns_of(choice.nodes)
        again = {each for each in me.takes if each[0] in unshared or each in lost}
        for each in me.guards & choice.nodes.keys() & self._choice.nodes.keys():
            if way(choice.nodes[each]) > way(self._choice.nodes[each]):
                again.add(each)  # another node may be the next one now
        for node in self._choice.misses.keys() - choice.misses.keys():
            again |= {each for each in me.guards if each[0] in self._choice.misses[node]}  # it may have hidden another
        for each, node in self._relied.items():
            if node not in found or not found[node].tells_of(each):
                again.add(each)
        if me.has_state and boot_ns() - self._refreshed_ns > _AWAY_NS and not self._list_again_ns:
            self._list_again_ns = boot_ns() + random.randint(0, self._most_listed * _SPREAD_NS)
        if 0 < self._list_again_ns <= boot_ns():
            shared = luns_of(me.knows)
            again |= {each for each in me.takes if each[0] in shared}
            self._list_again_ns = 0
        self._refreshed_ns = boot_ns()
        self._met = (self._met & choice.news(me)) - again
        self._sought |= {each for each in lost if each[1] != DEPARTED}

    async def _list(self, luns: Collection[str], since: int) -> _Found:
        """List all who see these LUNs, and those with a sought stance on others."""
        queries = [(lun, "") for lun in luns]
        for lun, stance in (each for each in self._sought if each[0] not in luns):
            queries.append((lun, "!" + label(TAKES, "") if stance == UNKNOWN else label(TAKES, stance)))
        found: _Found = {}
        for lun, also in queries if len(queries) <= FEW else [("", "")]:
            listed = await self._own.others(
                SEES if lun else "", lun, since=since if lun else None, also=also, lenient=True
            )
            found |= {x.holder.node: Sharer.read(x) for x in listed if x.holder.node not in found}
            self._most_listed = max(self._most_listed, len(listed))
        return await self._with_missed(found)

    async def _tell(self, me: Sharer, news: frozenset[Stance], found: _Found) -> None:
        """Begin to tell those who lack the news, and the nodes that must watch this one."""
        tellers = sorted((x for x in found.values() if x.record.tells), key=lambda x: -len(x.record.tells))
        teller_of = {each: await self._teller(each, tellers) for each in news}
        self._relied = {each: node for each, node in self._relied.items() if each not in news}
        told = set(await self._watchers(news & me.guards, found))
        told |= _to_compare(me, found)  # each of them must answer, whatever its stance
        for node, other in found.items():
            for each in other.lacks(news):
                if (teller := teller_of[each]) is not None and node in teller.tells:
                    self._relied[each] = teller.holder.node
                else:
                    told.add(node)
        self._told |= dict.fromkeys(told, boot_ns() + _TELL_NS)

    async def _teller(self, news: Stance, tellers: Iterable[Sharer]) -> NodeDisk | None:
        """Find a running node that tells this news. A detached node takes none: it would not see that one stop."""
        for other in tellers if news[1] != DETACHED else ():
            if other.tells_of(news) and not await self._absence(other):
                return other.record
        return None

    async def _watchers(self, guards: frozenset[Stance], found: Mapping[str, Sharer]) -> list[str]:
        """Find the last live node before this one on the ring, for each of these stances."""
        watchers = []
        for node in sorted(found, key=lambda node: ring.distance(node, self._me.node)):
            if guards & found[node].takes and not await self._absence(found[node]):
                watchers.append(node)
                guards -= found[node].takes
        return watchers

    async def _keep(self, me: Sharer, choice: _Choice, found: _Found) -> None:
        """Publish the result. Keep the neighbours, all that must be told, and all that may use a disk unleased."""
        mine = me.record
        self._told = {node: until_ns for node, until_ns in self._told.items() if boot_ns() < until_ns}
        self._relied = {each: node for each, node in self._relied.items() if node in found and found[node].record.tells}
        unaware = {node for node, each in found.items() if each.thinks_unshared(mine.sees)}
        tells = {*unaware, *self._told, *(node for use in mine.uses for node in use.holders)} - {self._me.node}
        await self._own.change(lambda _: stances.fields(me, choice.nodes, choice.misses) | {"tells": sorted(tells)})
        kept = {*choice.nodes.values(), *choice.misses, *self._relied.values(), *unaware}
        kept |= {node for node, each in found.items() if each.record.uses and each.record.sees & mine.sees}
        kept |= {node for node, each in found.items() if claims_in(each.record.entries) & mine.sees}
        kept |= _to_compare(me, found)
        self.records = {node: found[node].record for node in sorted(kept)}
        self._choice = choice
        self._sought.clear()


def _to_compare(me: Sharer, found: _Found) -> set[str]:
    """Name the nodes that may have a disk of this one although no name of the hardware says so."""
    mine = contents_in(me.record.entries)
    return {node for node, each in found.items() if mine and have_to_compare(mine, each.record.entries)}
