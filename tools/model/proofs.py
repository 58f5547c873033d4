# SPDX-License-Identifier: GPL-2.0-or-later
"""A second, coarser model: machines that share a name, and a store that goes back in time.

Each request to the store is one step here; ``search.py`` explores lost and late ones. The product decides: which boots
a machine proves, who is in the way, whether a store has lost something, when a node may join, what a report and a
rebuild write. The search ends when no new state is left.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Claim, Holder, Lease
from enforcer.node.machine import BootRecord, on_this_machine
from enforcer.stores import rebuilding
from enforcer.stores.etcd.epochs import (
    Epoch,
    HistoryMatch,
    KnownCluster,
    ObservedState,
    compare_history,
    updated_knowledge,
)
from enforcer.stores.etcd.joining import ROUND_S, JoinPeers, JoinRecord
from enforcer.stores.exclusion import NodeLiveness, judge
from tools.model.search import Explored, Found

LUN, TTL_S, BUMP = ResourceId("wwn-a"), 30.0, 100
BREAKS = {
    "same-uuid": "a clone has the hardware identity of its original",
    "nobody-knows": "every node that has seen a lost grant may be away when the store is restored",
}


class Row(NamedTuple):
    """A lease. ``last_boot``: of an unheard node."""

    node: str
    boot: str
    token: int
    last_boot: str = ""


class Store(NamedTuple):
    revision: int = 1
    sessions: frozenset[Holder] = frozenset()
    leases: frozenset[Row] = frozenset()
    granted: int = 0  # the revision of the turn/ record
    fenced: frozenset[tuple[str, str]] = frozenset()
    seen: frozenset[Holder] = frozenset()  # who sees the LUN
    words: frozenset[tuple[str, JoinRecord]] = frozenset()
    epoch: Epoch = Epoch()
    heard: frozenset[str] = frozenset()


class Machine(NamedTuple):
    name: str
    hardware: str
    boot: str = ""  # "": it is off
    boots: tuple[BootRecord, ...] = ()  # its state directory
    known: KnownCluster = KnownCluster("etcd", 1)
    linked: bool = True
    looked: bool = True  # since the store has changed
    joined: bool = True
    asked: int = 0
    token: int = 0  # under which it writes; 0: it does not

    @property
    def holder(self) -> Holder:
        proven = on_this_machine(self.boots, BootRecord(self.boot, self.name, self.hardware))
        return Holder(self.name, self.boot, "", tuple(boot.boot_id for boot in proven))


class World(NamedTuple):
    """``left``: the events that may still happen, as often as each is named."""

    machines: tuple[Machine, ...]
    store: Store
    left: tuple[str, ...]
    backup: Store | None = None
    lying: bool = False  # the store was restored, and is not stopped yet

    def having(self, n: int, **changes: object) -> World:
        changed = self.machines[n]._replace(**changes)  # type: ignore[arg-type]  # each field has its own type
        return self._replace(machines=(*self.machines[:n], changed, *self.machines[n + 1 :]))

    def writing(self, **changes: object) -> World:
        """The world after one write to the store."""
        # each field has its own type, which **changes cannot say
        return self._replace(store=self.store._replace(revision=self.store.revision + 1, **changes))  # type: ignore[arg-type]  # as above

    def spending(self, event: str) -> World:
        at = self.left.index(event)
        return self._replace(left=self.left[:at] + self.left[at + 1 :])


Next = tuple[str, World]


def _start(*left: str, clone: str = "") -> World:
    """Two nodes at work, and perhaps a machine with that hardware that can become a clone of the first."""
    nodes = [Machine(f"node-{n}", f"uuid-{n}", f"boot-{n}") for n in (1, 2)]
    nodes = [node._replace(boots=(BootRecord(node.boot, node.name, node.hardware),)) for node in nodes]
    holders = frozenset(node.holder for node in nodes)
    words = frozenset((node.name, JoinRecord(node.boot, 1, 0)) for node in nodes)
    machines = (*nodes, *([nodes[0]._replace(hardware=clone, boot="")] if clone else []))
    return World(machines, Store(sessions=holders, seen=holders, words=words), tuple(sorted(left)))


_NAMES = ("mount", "mount", "mount", "cut", "power", "boot", "boot")
_RESTORE = ("mount", "mount", "cut", "backup")
STARTS = {
    "a clone takes a node's name": _start(*_NAMES, clone="uuid-3"),
    "the store is restored": _start(*_RESTORE),
}
BROKEN = {"same-uuid": _start(*_NAMES, clone="uuid-1"), "nobody-knows": _start(*_RESTORE, "cut", "nobody-knows")}


def explore(start: World) -> Explored:
    """Every history from there; the first one with two writers is the shortest."""
    came: dict[World, tuple[str, ...]] = {start: ()}
    seen, layer = Explored(0), [start]
    while layer and seen.found is None:
        following = []
        for world in layer:
            for label, changed in _events(world):
                seen.transitions += 1
                after = _tidy(changed, restores="backup" in start.left)
                if after not in came:
                    came[after] = (*came[world], label)
                    following.append(after)
                    if sum(bool(machine.token) for machine in after.machines) > 1:
                        seen.found = seen.found or Found("two machines write", came[after])
        layer, seen.depth = following, seen.depth + 1
    seen.states, seen.complete = len(came), seen.found is None
    seen.phases.update({history[-1].rpartition(": ")[2] for history in came.values() if history})
    return seen


def _tidy(world: World, *, restores: bool) -> World:
    """Merge states that differ in nothing that matters."""
    if not restores:  # revisions and joining matter only where a store can go back
        machines = (m._replace(known=KnownCluster("etcd"), joined=True, token=min(m.token, 1)) for m in world.machines)
        leases = frozenset(row._replace(token=1) for row in world.store.leases)
        return world._replace(
            machines=tuple(machines), store=world.store._replace(revision=1, granted=0, leases=leases)
        )
    # A restore takes longer than a round, so every node that is there has seen the store as it was before.
    for n, machine in enumerate(world.machines):
        if machine.linked and not world.lying and _trusts(world, n):
            known = replace(machine.known, revision=world.store.revision, grant_revision=world.store.granted)
            world = world.having(n, known=known, looked=True)
    return world


def _events(world: World) -> Iterator[Next]:
    if sum(bool(machine.token) for machine in world.machines) + world.left.count("mount") < 2:
        return  # too few mounts are left for two writers
    yield from _restores(world)
    for n, machine in enumerate(world.machines):
        name = "the clone" if n == 2 else machine.name
        for label, after in (*_faults(world, n), *(_daemon(world, n) if machine.boot and machine.linked else ())):
            yield f"{name}: {label}", after


def _restores(world: World) -> Iterator[Next]:
    if "backup" in world.left:
        yield "a backup is made", world.spending("backup")._replace(backup=world.store)
    there = [machine for machine in world.machines if machine.linked]
    # Somebody who has seen the last grant is there to see the restore.
    witness = any(machine.known.grant_revision == world.store.granted for machine in there)
    if world.backup is not None and (witness or "nobody-knows" in world.left):
        bumped = world.backup._replace(revision=world.backup.revision + BUMP)
        unaware = tuple(machine._replace(looked=False) for machine in world.machines)
        for way, store in (("restored", world.backup), ("restored and bumped", bumped), ("emptied", Store())):
            yield f"the store is {way}", world._replace(machines=unaware, store=store, backup=None, lying=True)


def _faults(world: World, n: int) -> Iterator[Next]:
    machine, store = world.machines[n], world.store
    if machine.token:
        row = Row(machine.name, machine.boot, machine.token)
        released = machine.linked and row in store.leases and _trusts(world, n)
        yield "unmounts", (world.writing(leases=store.leases - {row}) if released else world).having(n, token=0)
    if machine.boot and machine.linked and "cut" in world.left and not world.lying:
        yield "is cut off", world.spending("cut").having(n, linked=False, joined=False, asked=0)
    if not machine.linked:
        yield "is connected again", world.having(n, linked=True)
    if machine.boot and "power" in world.left:
        yield "loses its power", world.spending("power").having(n, boot="", token=0)
    if not machine.boot and "boot" in world.left:
        boot = BootRecord(f"boot-{n + 1}.{world.left.count('boot')}", machine.name, machine.hardware)
        yield "boots", world.spending("boot").having(n, boot=boot.boot_id, boots=(boot, *machine.boots))
    renewed = {each.boot for each in world.machines if each.linked}
    for session in (each for each in store.sessions if each.node == machine.name and each.boot_id not in renewed):
        yield "its name's session ends", world._replace(store=store._replace(sessions=store.sessions - {session}))
    running = {each.boot for each in world.machines}
    for row in store.leases:
        if row.node == machine.name and row.boot not in running and not row.last_boot and row.boot.startswith("boot"):
            yield "a fencing is confirmed", world._replace(store=store._replace(fenced=store.fenced | {row[:2]}))


def _sighting(store: Store) -> ObservedState:
    return ObservedState("etcd", store.revision, store.epoch, store.granted)


def _trusts(world: World, n: int) -> bool:
    machine, store = world.machines[n], world.store
    reported = not store.epoch.id or machine.name in store.heard
    return (
        compare_history(machine.known, _sighting(store)) is HistoryMatch.SAME and not store.epoch.stopped and reported
    )


def _daemon(world: World, n: int) -> Iterator[Next]:
    machine, store, me = world.machines[n], world.store, world.machines[n].holder
    past = compare_history(machine.known, _sighting(store))
    known = updated_knowledge(machine.known, _sighting(store), past)
    if past is not HistoryMatch.ROLLED_BACK:
        known = replace(known, grant_revision=store.granted)
    looked = world.having(n, known=known, looked=True)
    if past is HistoryMatch.ROLLED_BACK and not store.epoch.stopped:
        stop = replace(store.epoch, id="1", stopped="yes")
        yield "stops the store", looked.writing(epoch=stop, heard=frozenset())._replace(lying=False)
    elif store.epoch.id and machine.name not in store.heard:
        uses = [_lease(Row(machine.name, machine.boot, machine.token))] if machine.token else []
        changes = rebuilding.changes_for_report(
            me, uses, [*map(_lease, store.leases)], stopped=bool(store.epoch.stopped)
        )
        remembered = store.seen | {Holder(each.name, "", "") for each in world.machines}
        heard = store.heard | {machine.name}
        yield "reports", looked.writing(leases=_changed(store, changes), heard=heard, seen=remembered)
    elif store.epoch.stopped:
        sees = {holder: [LUN.lun] for holder in store.seen}
        changes = rebuilding.changes_for_rebuild([*map(_lease, store.leases)], store.heard, sees, store.epoch.id)
        yield "rebuilds the store", looked.writing(leases=_changed(store, changes), epoch=Epoch(10 * BUMP, "1"))
    else:
        yield "looks", looked
        yield from _join(looked, n)
        yield from _use(looked, n)


def _join(world: World, n: int) -> Iterator[Next]:
    machine, store = world.machines[n], world.store
    words = dict(store.words)
    own = words.pop(machine.name, JoinRecord("", 0, 0))
    others = JoinPeers(words, {each.node: each.boot_id for each in store.sessions}, {h.node for h in store.seen})
    asked = 0 if machine.joined else machine.asked or store.revision + 1
    if asked != machine.asked or others.has_question(own.revision):
        words[machine.name] = JoinRecord(machine.boot, store.revision + 1, asked)
        yield "asks or answers", world.writing(words=frozenset(words.items())).having(n, asked=asked)
    # Time passes only after every node that is there has had its round.
    waited_s = max(ROUND_S, TTL_S) if all(each.looked for each in world.machines if each.linked) else 0.0
    if machine.asked and others.allows_join(machine.asked, waited_s, TTL_S):
        yield "joins", world.having(n, joined=True, asked=0)


def _use(world: World, n: int) -> Iterator[Next]:
    machine, store, me = world.machines[n], world.store, world.machines[n].holder
    present = {each.node: each for each in store.sessions}
    if me.node not in present:
        yield "opens a session", world._replace(store=store._replace(sessions=store.sessions | {me}))
    if present.get(me.node) != me or machine.token or not machine.joined or "mount" not in world.left:
        return
    ruling = judge(
        [Claim(LUN)], me, (NodeLiveness(present, store.fenced).with_liveness(_lease(row)) for row in store.leases)
    )
    if not ruling.blocking:
        token = store.epoch.base + store.revision + 1
        granted = world.spending("mount").writing(leases=frozenset({Row(me.node, me.boot_id, token)}))
        known = replace(machine.known, revision=store.revision + 1, grant_revision=store.revision + 1)
        granted = granted._replace(store=granted.store._replace(granted=store.revision + 1))
        how = f" over a holder that is {ruling.taken_over[0].liveness}" if ruling.taken_over else ""
        yield f"mounts{how}", granted.having(n, token=token, known=known)


def _lease(row: Row) -> Lease:
    return Lease(
        LUN, Mode.EX, Holder(row.node, row.boot, ""), row.token, "", facts={rebuilding.LAST_BOOT: row.last_boot}
    )


def _changed(store: Store, changes: rebuilding.LeaseChanges) -> frozenset[Row]:
    rows = {row.node: row for row in store.leases}
    for lease in changes.put:
        holder = lease.holder
        rows[holder.node] = Row(holder.node, holder.boot_id, lease.token, lease.facts.get(rebuilding.LAST_BOOT, ""))
    return frozenset(row for row in rows.values() if all(row.node != x.holder.node for x in changes.drop))
