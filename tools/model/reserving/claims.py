# SPDX-License-Identifier: GPL-2.0-or-later
"""The claims of the reservation model, and their exceptions.

1. No write of an old holder lands after its successor was permitted.
2. The array refuses no writer that nobody has barred, unless it has forgotten.
3. No node is barred that has only lost the store together with all others.

The first has two exceptions, both for an array that forgets:

- It forgets after the last read on which the successor's permit rests, or the successor goes without a reservation
  because it has forgotten. The old holder can write. The next look of each of the two nodes must raise an alarm.
- A node records an eviction, or reserves, on a read from before the forgetting. A write that got inside while there was
  no reservation may still land. The array must admit no more, and the old holder's next look must raise an alarm.
"""

from __future__ import annotations

from functools import cache

from enforcer.daemon.reservations import leaving
from enforcer.daemon.reservations.leaving import MemberStatus
from enforcer.model.lease import Guarantee
from enforcer.model.reservations.reservation import ReservationReport
from enforcer.model.reservations.roster import RosterMember, RosterRole
from tools.model.reserving.array import report
from tools.model.reserving.state import (
    NAMES,
    RESOURCES,
    Fate,
    Node,
    Scenario,
    Store,
    World,
    Write,
    boot,
    entry_of,
    roster,
    written,
)
from tools.model.state import Violation


def permitted(world: World, n: int, resource: str, *, blind: bool) -> World:
    """Note whose successor a node is. ``blind``: it cannot know whether the array has forgotten.

    A node that is paused between its join and its permit is an old holder too. If it has lost its lease meanwhile, it
    succeeds nobody.
    """
    if not any(row[:2] == (n, resource) for row in world.store.leases):
        node = world.nodes[n]
        late = not node.fate and any(not other.fate and _meets(other.uses, resource) for other in _others(world, n))
        return world.having(n, node._replace(fate=Fate.EXCUSED if world.forgot else Fate.REPLACED)) if late else world
    for m, node in enumerate(world.nodes):
        if m != n and _meets(node.uses | {node.run.resource} if node.run.doing == "permit" else node.uses, resource):
            world = world.having(m, node._replace(fate=Fate.EXCUSED if blind and world.forgot else Fate.REPLACED))
    return world


def _others(world: World, n: int) -> tuple[Node, ...]:
    return (*world.nodes[:n], *world.nodes[n + 1 :])


def _meets(uses: frozenset[str], resource: str) -> bool:
    return any(RESOURCES[use].overlaps(RESOURCES[resource]) for use in uses)


def forgotten(world: World) -> World:
    """Note that the array has forgotten."""
    for n, node in enumerate(world.nodes):
        run = node.run._replace(outdated=node.run.doing in ("advance", "permit") or node.run.step is not None)
        world = world.having(n, node._replace(run=run, fate=Fate.EXCUSED if node.fate else node.fate))
    return world._replace(forgot=True)


def writing(world: World, scenario: Scenario) -> World:
    """Each use sends a write by every path of its table that the array admits. No history is worse than that.

    A dead path counts too, because it can return at any moment.
    """
    for n, node in enumerate(world.nodes):
        if node.fate and not node.uses and node.run.doing != "permit":
            world = world.having(n, node._replace(fate=Fate.RIGHTFUL))  # its use is over, or will never begin
    unchecked = "reservation-unchecked" in scenario.breaks
    writes = {
        Write(port)
        for n, node in enumerate(world.nodes)
        if node.uses
        for port in scenario.ports(n)
        if port not in node.withheld and (unchecked or world.array.admits(port))
    }
    return world if writes <= world.inside else world._replace(inside=world.inside | writes)


@cache
def examined(
    store: Store, found: ReservationReport, n: int, remembered: RosterMember | None
) -> tuple[Store, MemberStatus]:
    """One look of the watch."""
    after, standing = leaving.examine(roster(store), found, remembered or RosterMember(*boot(n), 0, RosterRole.IDLE))
    return written(store, after), standing


def check(world: World, scenario: Scenario) -> None:
    """Raises Violation."""
    for n, node in enumerate(world.nodes):
        if node.fate and any(write.port // 2 == n for write in world.inside):
            _check_old_holder(world, n, scenario)
        if n in world.store.returning and (barred := entry_of(world.store, n)) and barred.is_deposed:
            raise Violation(f"{NAMES[n]} is barred, although it is only slower to return than the others")
        entry = entry_of(world.store, n) if node.uses and not world.forgot else None
        if entry is not None and entry.role is RosterRole.WRITER:
            if leaving.writer_status(report(world.array), entry.key) is not MemberStatus.SOUND:
                raise Violation(f"{NAMES[n]} has lost its reservation, and nobody has barred it")
            if not all(_admitted(world, n, scenario)):
                raise Violation(f"the array refuses a path in the table of {NAMES[n]}")


def _admitted(world: World, n: int, scenario: Scenario) -> list[bool]:
    return [world.array.admits(port) for port in scenario.ports(n) if port not in world.nodes[n].withheld]


def _check_old_holder(world: World, old: int, scenario: Scenario) -> None:
    """A write of it lies inside. A successor whose lease is lowered has raised its alarm already."""
    excused = world.nodes[old].fate is Fate.EXCUSED and "array-forgets" not in scenario.breaks
    raced = world.raced and not any(_admitted(world, old, scenario)) and "forgetting-races" not in scenario.breaks
    if not (excused or raced):
        raise Violation(f"a write of {NAMES[old]} lands after its successor was permitted")
    for n, node in enumerate(world.nodes):
        promised = any(row.node == n and row.guarantee is Guarantee.RESERVATION for row in world.store.leases)
        succeeds = excused and promised and any(_meets(world.nodes[old].uses, use) for use in node.uses)
        if (n == old or succeeds) and examined(world.store, report(world.array), n, node.entry)[
            1
        ] is MemberStatus.SOUND:
            raise Violation(f"{NAMES[old]} writes after its successor was permitted, and {NAMES[n]} raises no alarm")
