# SPDX-License-Identifier: GPL-2.0-or-later
"""Everything that goes wrong. Each failure uses up one entry of ``World.left``.

- expiry: a session ends, whatever its node does meanwhile. return: that node gets a new one.
- outage: all sessions end. Each node returns by itself, and all are back within a ttl of the first.
- fault: a path is dead, or a command or its answer is lost or late, or the daemon dies.
- reboot: a machine is reset, and proves that to the store. A confirmed fencing has the same effect.
- forget: the array loses all keys and the reservation. The writes inside it stay.
"""

from __future__ import annotations

from collections.abc import Iterator

from enforcer.model.reservations.roster import RosterRole
from tools.model.reserving.array import Array, carry_out
from tools.model.reserving.claims import forgotten
from tools.model.reserving.daemon import answered, next_command, told
from tools.model.reserving.state import NAMES, Next, Node, Run, Scenario, World, Write


def of_array(world: World) -> Iterator[Next]:
    if "forget" in world.left and any(world.array.keys):
        yield "the array forgets", forgotten(world.spending("forget")._replace(array=Array(guests=world.array.guests)))
    if "outage" in world.left:
        everybody = frozenset(range(len(world.nodes)))
        store = world.store._replace(away=everybody, returning=everybody - world.store.away)
        yield "all nodes lose the store", world.spending("outage")._replace(store=store)


def of_node(world: World, n: int, scenario: Scenario) -> Iterator[Next]:
    node, store = world.nodes[n], world.store
    if node.late:
        array, good, _ = carry_out(world.array, node.late[0], nvme=scenario.nvme)
        rest = () if good and node.late[0].what == "unregister" else node.late[1:]
        yield f"{told(node.late[0])}, late", world._replace(array=array).having(n, node._replace(late=rest))
    if "expiry" in world.left and n not in store.away and any(row.node == n for row in store.leases):
        yield "its session ends", world.spending("expiry")._replace(store=store._replace(away=store.away | {n}))
    if "return" in world.left and n in store.away:
        yield "gets a new session", world.spending("return")._replace(store=store._replace(away=store.away - {n}))
    if n in store.returning:
        back = store._replace(away=store.away - {n}, returning=store.returning - {n}, watching=store.watching | {n})
        yield "reaches the store again", world._replace(store=back)
    if n in store.watching and not store.returning:
        yield "has watched for a ttl", world._replace(store=store._replace(watching=store.watching - {n}))
    if "reboot" in world.left and any(member.node == NAMES[n] for member in store.members):
        yield "is reset", _rebooted(world.spending("reboot"), n)
    if "fault" in world.left and not node.late and (node.run.doing or node.uses):
        yield from _faults(world.spending("fault"), n, scenario)
    if "multipathd-registers" in scenario.breaks and node.uses and node.entry is not None:
        yield "multipathd registers its key", world._replace(array=world.array.keyed(node.entry.key, 2 * n))


def _rebooted(world: World, n: int) -> World:
    members = tuple(member for member in world.store.members if member.node != NAMES[n])
    leases = frozenset(row for row in world.store.leases if row.node != n)
    store = world.store._replace(members=members, leases=leases, away=world.store.away - {n})
    inside = frozenset(write for write in _unheard(world, n).inside if write.port // 2 != n)
    return world._replace(store=store, inside=inside).having(n, Node(world.nodes[n].tries))


def _unheard(world: World, n: int) -> World:
    """The answer to the node's last abort or reset never comes, so the writes may still lie inside."""
    return world._replace(inside=frozenset(Write(write.port, write.awaited_by - {n}) for write in world.inside))


def _faults(world: World, n: int, scenario: Scenario) -> Iterator[Next]:
    node, run = world.nodes[n], world.nodes[n].run
    if node.entry is not None and node.entry.role is RosterRole.WRITER:  # others lose no more than their run
        dead = node._replace(entry=None, registered=frozenset(), run=Run(), admission=None)
        yield "enforcerd dies, and starts again", _unheard(world, n).having(n, dead)
    if run.doing not in ("", "examine"):
        yield "gets no answer, and gives up", _unheard(world, n).running(n, Run())
    command = next_command(world, n, scenario) if run.queue else None
    if command is None:
        return
    if run.step is None:  # the thread that unregisters goes on, and so does the daemon
        after = Run(run.then, run.resource, run.victims, progress=run.progress)
        yield "waits no longer for its keys to go", world.having(n, node._replace(late=run.queue, run=after))
        return
    late = world.having(n, node._replace(late=(command,)))
    if command.what == "register":
        yield f"path {command.port % 2 + 1} is dead", answered(world, n, scenario, good=False)
        yield f"path {command.port % 2 + 1} is silent", answered(late, n, scenario, good=False)
    else:
        yield f"waits no longer for its {command.what}", late.running(n, Run())
