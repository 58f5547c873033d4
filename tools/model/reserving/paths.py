# SPDX-License-Identifier: GPL-2.0-or-later
"""The paths of a multipath map leave its table and come back, in the order of ``map_paths.py``."""

from __future__ import annotations

from collections.abc import Iterator

from enforcer.model.reservations.reservation import ReservationType
from enforcer.model.reservations.roster import RosterRole
from tools.model.reserving.array import Command, carry_out, report
from tools.model.reserving.state import Admission, Next, Node, Scenario, World, entry_of


def withheld(world: World, n: int, scenario: Scenario) -> Node | None:
    """The node after ``MapPaths.withhold``, or None if that refuses the use."""
    node = world.nodes[n]
    if scenario.by != "map" or node.entry is None or node.entry.role is not RosterRole.WRITER:
        return node
    mapped, silent = set(scenario.ports(n)) - node.withheld, {late.port for late in node.late}
    registered = node.registered | {port for port in mapped - silent if world.array.keys[port] == node.entry.key}
    if mapped.isdisjoint(registered):
        return None
    return node._replace(registered=registered, withheld=node.withheld | mapped - registered)


def admitting(world: World, n: int) -> Iterator[Next]:
    """The next step of ``MapPaths.admit``. It runs beside the daemon's other work."""
    node, now = world.nodes[n], report(world.array)
    if node.admission is None:
        yield from _returns(world, n)
        return
    doing, port, entry = node.admission
    older = world.array.keys[port] == entry.key
    if doing == "check" or (doing == "check or admit" and not older):
        label, then = "tries the key of the new path", "read" if older else "register"
    elif doing == "unregister" and port in node.registered:  # a join has registered it meanwhile
        label, then = "keeps the new path out", ""
    elif doing in ("register", "unregister"):
        world = world._replace(array=carry_out(world.array, Command(doing, port, entry.key), nvme=False).array)
        label, then = f"{doing}s the new path", "read" if doing == "register" else ""
    elif doing == "read" and not now.held_by(entry.key):
        label, then = "refuses the new path", "unregister"
    elif doing == "read the roster" and entry_of(world.store, n) != entry:
        label, then = "refuses the new path by the roster", "unregister"
    elif doing == "read" and now.type == ReservationType.WEAR:
        label, then = "reads the array by the new path", "read the roster"
    else:
        node = node._replace(withheld=node.withheld - {port}, registered=node.registered | {port})
        label, then = "admits the new path", ""
    yield label, world.having(n, node._replace(admission=Admission(then, port, entry) if then else None))


def _returns(world: World, n: int) -> Iterator[Next]:
    node, now = world.nodes[n], report(world.array)
    entry = node.entry or entry_of(world.store, n)
    if node.run.progress is not None and not node.run.victims:
        return  # the gate waits for the end of a join
    for port in sorted(node.withheld - {late.port for late in node.late}):
        if entry is not None and entry.is_deposed and node.uses:
            return
        if entry is None or entry.role is not RosterRole.WRITER or not now.type:
            yield "a path returns unregistered", world.having(n, node._replace(withheld=node.withheld - {port}))
        elif now.held_by(entry.key):
            check = "check" if now.type == ReservationType.WEAR and port not in node.registered else "check or admit"
            held = node._replace(registered=node.registered - {port}, admission=Admission(check, port, entry))
            yield "a path returns", world.having(n, held)
