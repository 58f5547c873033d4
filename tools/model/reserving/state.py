# SPDX-License-Identifier: GPL-2.0-or-later
"""The world of the reservation model at one moment. It has no clock: a paused node is one that takes no step."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from functools import cache
from itertools import count
from typing import NamedTuple

from enforcer.daemon.reservations.joining import JoinProgress, JoinStep
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Guarantee, Holder, Lease
from enforcer.model.reservations.reservation import ReservationReport, ReservationType
from enforcer.model.reservations.roster import Boot, Roster, RosterMember, RosterRole
from enforcer.storage.reservations.keys import key_of_node
from enforcer.stores.exclusion import NodeLiveness
from tools.model.reserving.array import Array, Command

NAMES = ("node-1", "node-2", "node-3")
RESOURCES = {
    "the LUN": ResourceId("wwn-a"),
    "p1": ResourceId("wwn-a", ("p1",)),
    "p2": ResourceId("wwn-a", ("p2",)),
}
TOKEN = 1  # only a node itself renews its grant, and never while it joins


class Row(NamedTuple):
    """An exclusive lease."""

    node: int
    resource: str
    guarantee: Guarantee = Guarantee.RESERVATION


class Store(NamedTuple):
    members: tuple[RosterMember, ...] = ()
    leases: frozenset[Row] = frozenset()
    away: frozenset[int] = frozenset()  # nodes whose session has ended
    returning: frozenset[int] = frozenset()  # healthy nodes that have only lost the store together with all others
    watching: frozenset[int] = frozenset()  # nodes that have been back for less than a ttl


class Fate(IntEnum):
    """The standing of a node's use. Only the model knows it."""

    RIGHTFUL = 0
    REPLACED = 1  # a successor was permitted
    EXCUSED = 2  # the same, but the array has forgotten since the successor's last read of it


class Run(NamedTuple):
    """The work of a daemon under the lock of its membership."""

    doing: str = ""  # the next step: see daemon.py
    resource: str = ""  # that a caller waits for
    victims: frozenset[int] = frozenset()
    then: str = ""  # follows the commands in ``queue``
    report: ReservationReport | None = None
    progress: JoinProgress | None = None
    step: JoinStep | None = None
    queue: tuple[Command, ...] = ()
    aborted: tuple[int, ...] = ()
    on_paths: frozenset[int] | None = None  # None: the paths have not been asked for their keys
    outdated: bool = False  # the array has forgotten since the last read; only the model knows that


class Admission(NamedTuple):
    """A table load that the gate holds, because it brings a path back."""

    doing: str  # the next step: see paths.py
    port: int
    entry: RosterMember


class Node(NamedTuple):
    tries: int = 0  # mounts that it may still begin
    uses: frozenset[str] = frozenset()
    fate: Fate = Fate.RIGHTFUL
    withheld: frozenset[int] = frozenset()  # ports that are in no table
    late: tuple[Command, ...] = ()  # given up, and not carried out yet
    # the daemon's memory
    entry: RosterMember | None = None
    registered: frozenset[int] = frozenset()
    run: Run = Run()
    admission: Admission | None = None


class Write(NamedTuple):
    """It lies inside the array, and may land at any time."""

    port: int
    awaited_by: frozenset[int] = frozenset()  # the nodes whose abort or reset is answered when it has ended


class World(NamedTuple):
    """``left``: the failures that may still happen, as often as each is named."""

    nodes: tuple[Node, ...]
    left: tuple[str, ...] = ()
    store: Store = Store()
    array: Array = Array()
    inside: frozenset[Write] = frozenset()
    forgot: bool = False
    raced: bool = False  # a node has recorded an eviction, or reserved, on a read from before the forgetting

    def having(self, n: int, node: Node) -> World:
        return self._replace(nodes=(*self.nodes[:n], node, *self.nodes[n + 1 :]))

    def running(self, n: int, run: Run) -> World:
        return self.having(n, self.nodes[n]._replace(run=run))

    def spending(self, failure: str) -> World:
        at = self.left.index(failure)
        return self._replace(left=self.left[:at] + self.left[at + 1 :])


Next = tuple[str, World]


@dataclass(frozen=True, slots=True, eq=False)
class Scenario:
    """One search. ``by``: disk, map or nvme. ``wants``: the resources that each node may mount."""

    name: str
    by: str
    wants: tuple[tuple[str, ...], ...]
    start: World
    keeping: frozenset[int] = frozenset()  # nodes that never unmount
    breaks: frozenset[str] = frozenset()
    lio: bool = False
    passed_through: bool = False  # a hypervisor answers each reset by itself
    unaware: frozenset[int] = frozenset()  # nodes that treat LIO as any other array, as 0.4.0 does

    @property
    def nvme(self) -> bool:
        return self.by == "nvme"

    def ports(self, n: int) -> tuple[int, ...]:
        return (2 * n, 2 * n + 1) if self.by == "map" else (2 * n,)

    def kind(self, resource: str) -> ReservationType:
        """As ``LunPorts.reservation_type`` chooses. A run without a resource restores a reservation for the whole
        cluster.
        """
        return (
            ReservationType.WEAR
            if resource != "the LUN"
            else ReservationType.WERO
            if self.by == "map"
            else ReservationType.WE
        )


def boot(n: int) -> Boot:
    """A reboot removes all records of the boot before, so one id is enough."""
    return NAMES[n], "boot"


def holder(n: int) -> Holder:
    return Holder(*boot(n), "")


@cache
def key(n: int, number: int) -> int:
    return key_of_node(NAMES[n]) + number


def newcomer(world: World, n: int) -> RosterMember:
    """An idle entry with a key that nothing in the world remembers, which is as good as one that was never used."""
    known = {*world.array.keys, *(member.key for member in world.store.members)}
    for node in world.nodes:
        run = node.run
        known.update(run.report.keys if run.report else (), run.aborted, run.step.reset if run.step else ())
        known.update(run.on_paths or ())
        known.update(each.key for each in (node.entry, node.admission and node.admission.entry) if each)
        known.update(each for command in (*run.queue, *node.late) for each in (command.key, command.victim))
        known.update(run.step.preempt if run.step else ())
        if run.progress:
            known.update(run.progress.preempted, run.progress.reset, [run.progress.registered])
    return RosterMember(
        *boot(n), next(key(n, number) for number in count(1) if key(n, number) not in known), RosterRole.IDLE
    )


@cache
def roster(store: Store, reader: int | None = None) -> Roster:
    """The store as the product reads it. Only a decision to evict depends on who reads."""
    present = {name: holder(n) for n, name in enumerate(NAMES) if n not in store.away}
    witness = NodeLiveness(present, gone={boot(n) for n in store.away}, steady_contact=reader not in store.watching)
    leases = (
        Lease(RESOURCES[r.resource], Mode.EX, holder(r.node), TOKEN, "", r.guarantee) for r in sorted(store.leases)
    )
    return Roster(store.members, tuple(map(witness.with_liveness, leases)))


def written(store: Store, after: Roster) -> Store:
    """The store with this roster. The rules tell no two counts of aborts apart that are 2 or more."""
    members = (RosterMember(m.node, m.boot_id, m.key, m.role, aborts=min(m.aborts, 2)) for m in after.members)
    names = {resource: name for name, resource in RESOURCES.items()}
    leases = (Row(NAMES.index(h.lease.holder.node), names[h.lease.resource], h.lease.guarantee) for h in after.leases)
    return store._replace(members=tuple(members), leases=frozenset(leases))


def entry_of(store: Store, n: int) -> RosterMember | None:
    return next((member for member in store.members if member.node == NAMES[n]), None)
