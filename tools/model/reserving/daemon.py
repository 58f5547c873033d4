# SPDX-License-Identifier: GPL-2.0-or-later
"""The steps of a daemon, in the order of ``lease_reservations.py``, ``membership.py`` and ``watch.py``.

A step is one command to the array, or one transaction of the store. ``joining.py`` and ``leaving.py`` decide.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cache

from enforcer.daemon.reservations import joining, leaving
from enforcer.daemon.reservations.joining import JoinGoal, JoinOutcome, JoinProgress, JoinStep
from enforcer.model.lease import Claim, Liveness
from enforcer.model.reservations.reservation import ReservationReport, ReservationType
from enforcer.model.reservations.roster import RosterMember, RosterRole
from enforcer.storage.reservations.keys import is_same_node, key_of_node
from enforcer.stores.exclusion import judge
from tools.model.reserving.array import Command, carry_out, report
from tools.model.reserving.claims import examined, permitted
from tools.model.reserving.paths import withheld
from tools.model.reserving.state import (
    NAMES,
    RESOURCES,
    TOKEN,
    Next,
    Row,
    Run,
    Scenario,
    Store,
    World,
    Write,
    boot,
    entry_of,
    holder,
    newcomer,
    roster,
    written,
)

_PREEMPTIONS = 3  # of different keys in one run. Without a limit, as the product has one, a search may never end.
_BEGUN = JoinProgress(waits_left=0)  # to wait for another node's eviction is the same as to begin later


def steps(world: World, n: int, scenario: Scenario) -> Iterator[Next]:
    """The next steps of a node if nothing fails. With each, the answer to its last command has come."""
    if any(n in write.awaited_by for write in world.inside):
        world = world._replace(inside=frozenset(write for write in world.inside if n not in write.awaited_by))
    return _STEPS[world.nodes[n].run.doing](world, n, scenario)


def unanswered(world: World, n: int, scenario: Scenario) -> bool:
    """True while a command that was given up may still move the reservation, or no path is left for another."""
    late = world.nodes[n].late
    return bool(late) and (len(late) > 1 or late[0].what != "register" or scenario.by != "map")


def _stored(world: World, n: int, store: Store, run: Run) -> World:
    """``Membership.change_roster``."""
    node, entry = world.nodes[n], entry_of(store, n)
    same = node.entry is not None and entry is not None and node.entry.key == entry.key
    node = node._replace(entry=entry, registered=node.registered if same else frozenset(), run=run)
    return world._replace(store=store).having(n, node)


def _idle(world: World, n: int, scenario: Scenario) -> Iterator[Next]:
    node, store, now = world.nodes[n], world.store, report(world.array)
    if node.tries and n not in store.away and (not node.uses or (node.entry and node.entry.role is RosterRole.WRITER)):
        for resource in sorted(set(scenario.wants[n]) - node.uses):
            yield from _ask(world.having(n, node._replace(tries=node.tries - 1, run=Run("ask", resource))), n, scenario)
    if node.uses:
        if n not in scenario.keeping:
            inside = frozenset(write for write in world.inside if write.port // 2 != n)
            yield "unmounts", world._replace(inside=inside).having(n, node._replace(uses=frozenset()))
        # Other looks only tell a node that it is deposed, and a node that does not know that is the worse case.
        if examined(store, now, n, node.entry)[0] != store or (node.entry is None and entry_of(store, n)):
            yield "its watch reads the array", world.running(n, Run("examine", report=now))
    elif any(row.node == n for row in store.leases) or _untidy(world, n):
        yield from _read_to_leave(world, n, scenario)


# ---- joining and evicting


def _ask(world: World, n: int, _scenario: Scenario) -> Iterator[Next]:
    store, run = world.store, world.nodes[n].run
    blocking = judge([Claim(RESOURCES[run.resource])], holder(n), roster(store, n).leases).blocking
    if not blocking and n not in store.away:
        others = frozenset(row for row in store.leases if row[:2] != (n, run.resource))
        granted = world._replace(store=store._replace(leases=others | {Row(n, run.resource)}))
        yield f"is granted {run.resource}", granted.running(n, Run("read", run.resource, progress=_BEGUN))
    elif run.victims:
        yield "is refused after its eviction", world.running(n, Run())
    elif all(held.liveness is Liveness.PREEMPTIBLE for held in blocking):
        victims = frozenset(NAMES.index(held.lease.holder.node) for held in blocking)
        yield f"wants {run.resource}", world.running(n, Run("read", run.resource, victims, progress=_BEGUN))


def _read(world: World, n: int, scenario: Scenario) -> Iterator[Next]:
    run = world.nodes[n].run
    if unanswered(world, n, scenario):
        yield "refuses, because a command has no answer", world.running(n, Run())
    elif run.progress is not None and len(run.progress.preempted) > _PREEMPTIONS:
        yield "refuses: it changes hands again and again", world.running(n, Run())
    else:
        asks = world.array.guests and run.on_paths is None  # other paths have no key of another node
        run = run._replace(doing="ask the paths" if asks else "advance", report=report(world.array), outdated=False)
        yield "reads the array", world.running(n, run)


def _ask_paths(world: World, n: int, scenario: Scenario) -> Iterator[Next]:
    run = world.nodes[n].run
    assert run.report is not None
    found = run.report.keys.intersection(world.array.keys[port] for port in scenario.ports(n))
    yield "asks its paths for their keys", world.running(n, run._replace(doing="advance", on_paths=found))


@cache
def _advanced(store: Store, run: Run, me: RosterMember, in_use: bool, scenario: Scenario) -> tuple[Store, JoinStep]:
    assert run.report is not None and run.progress is not None
    kind, victims = scenario.kind(run.resource), frozenset(map(boot, run.victims))
    leases = frozenset(() if victims else {(RESOURCES[run.resource], TOKEN)})
    goal = JoinGoal(
        me, kind, leases, bool(leases) and kind is not ReservationType.WEAR, victims, nvme=scenario.nvme, in_use=in_use
    )
    lio = scenario.lio and NAMES.index(me.node) not in scenario.unaware
    goal = replace(goal, on_paths=run.on_paths or frozenset(), lio=lio, passed_through=scenario.passed_through)
    after, step = joining.advance(roster(store, NAMES.index(me.node)), run.report, goal, run.progress)
    return written(store, after), step


def _advance(world: World, n: int, scenario: Scenario) -> Iterator[Next]:
    node, run = world.nodes[n], world.nodes[n].run
    store, step = _advanced(world.store, run, entry_of(world.store, n) or newcomer(world, n), bool(node.uses), scenario)
    if run.outdated and any(m.role is RosterRole.EVICTED and m not in world.store.members for m in store.members):
        world = world._replace(raced=True)
    world = _stored(world, n, store, Run())
    entry = world.nodes[n].entry
    if step.end is None:
        assert entry is not None
        run = run._replace(doing="send", then="read", report=None, step=step)
        queue = _commands(step, entry.key, scenario.ports(n), run.on_paths or frozenset())
        yield "decides", world.running(n, run._replace(queue=queue))
    elif step.end is JoinOutcome.REFUSED or (step.end is JoinOutcome.UNFIT and run.victims):
        yield f"refuses: {step.reason}", world
    elif run.victims:
        yield "has evicted", world.running(n, Run("ask", run.resource, run.victims) if run.resource else Run())
    elif step.end is JoinOutcome.DONE or (entry is not None and entry.role is RosterRole.WRITER):
        yield "has joined", world.running(n, Run("permit", run.resource, outdated=run.outdated))
    else:
        yield f"does without a reservation: {step.reason}", world.running(n, Run("lower", run.resource))


def _commands(step: JoinStep, key: int, ports: tuple[int, ...], replacing: frozenset[int]) -> tuple[Command, ...]:
    """``Membership._execute``. The port of a command that is sent once is chosen when its turn comes."""
    return (
        *(Command("register", port, key, replacing=replacing) for port in ports if step.register),
        *([Command("reserve", -1, key, 0, step.kind)] if step.reserve else ()),
        *(Command("preempt" if each in step.plain else "abort", -1, key, each, step.kind) for each in step.preempt),
        *([Command("preempt", -1, key, key, step.kind)] if step.convert else ()),
        *([Command("reset", -1, key)] if step.reset or step.drain else ()),
    )


def next_command(world: World, n: int, scenario: Scenario) -> Command | None:
    """The head of the queue, with its port. None if no path takes it."""
    node = world.nodes[n]
    command, silent = node.run.queue[0], {late.port for late in node.late}
    among = [command.port] if command.port >= 0 else node.registered or set(scenario.ports(n)) - node.withheld
    return next((command._replace(port=port) for port in sorted(among) if port not in silent), None)


def _send(world: World, n: int, scenario: Scenario) -> Iterator[Next]:
    command = next_command(world, n, scenario)
    if command is None:
        registers = world.nodes[n].run.queue[0].what == "register"
        yield "finds a path silent", answered(world, n, scenario, good=False) if registers else world.running(n, Run())
        return
    array, good, drained = carry_out(world.array, command, nvme=scenario.nvme)
    if not good and command.what == "register" and world.nodes[n].run.step is not None:
        yield "refuses: a path has the key of another node", world.running(n, _unbarring(world.nodes[n].run))
        return
    if good and command.what == "reserve" and world.nodes[n].run.outdated:
        world = world._replace(raced=True)
    if drained and _waits(world, command, scenario):
        inside = (Write(w.port, w.awaited_by | {n}) if w.port in drained else w for w in world.inside)
        world = world._replace(inside=frozenset(inside))
    yield told(command), answered(world._replace(array=array), n, scenario, good=good)


def _waits(world: World, command: Command, scenario: Scenario) -> bool:
    """Tell whether an abort or a reset waits for the writes that it should end."""
    if "abort-does-not-wait" in scenario.breaks:
        return False
    if command.what == "reset":
        return not scenario.passed_through
    # LIO aborts by the key of the node that has reserved. Of several under WEAR, that may be any.
    alone = report(scenario.start.array).keys == {command.victim}
    return not scenario.lio or alone or report(world.array).holder == command.victim


def told(command: Command) -> str:
    """A command in words."""
    victim = f" the key {command.victim & 0xFF} of {_whose(command.victim)}" if command.victim else ""
    return f"{command.what}s{victim} by path {command.port % 2 + 1}"


def _whose(key: int) -> str:
    return next(name for name in NAMES if is_same_node(key, key_of_node(name)))


def answered(world: World, n: int, scenario: Scenario, *, good: bool) -> World:
    """The world in which the head of the queue is done with."""
    node = world.nodes[n]
    run, command = node.run._replace(queue=node.run.queue[1:]), node.run.queue[0]
    if run.step is None:  # it leaves
        if good and command.what == "unregister":
            run = run._replace(queue=())
        return world.running(n, run if run.queue else Run(run.then, run.resource, run.victims, progress=run.progress))
    if command.what == "register":
        before = frozenset() if command.port == 2 * n else node.registered
        node = node._replace(registered=before | {command.port} if good else before)
        if command.port == scenario.ports(n)[-1] and not node.registered:
            return world.having(n, node._replace(run=_unbarring(run)))
    if command.what == "abort" and good:
        run = run._replace(aborted=(*run.aborted, command.victim))
    if not run.queue:
        assert run.progress is not None and run.step is not None
        progress = joining.progress_after(run.progress, run.step, command.key, run.aborted)
        run = Run(run.then, run.resource, run.victims, progress=progress, on_paths=run.on_paths)
    return world.having(n, node._replace(run=run))


def _unbarring(run: Run) -> Run:
    """The run after a registration that has failed."""
    return Run("unbar", step=run.step) if run.step is not None and run.step.preempt else Run()


def _unbar(world: World, n: int, _scenario: Scenario) -> Iterator[Next]:
    step = world.nodes[n].run.step
    assert step is not None
    yield "lifts its bar", _stored(world, n, written(world.store, joining.unbarred(roster(world.store), step)), Run())


def _permit(world: World, n: int, scenario: Scenario) -> Iterator[Next]:
    run = world.nodes[n].run
    node = withheld(world, n, scenario)
    if node is None:
        yield "refuses: no path of its map is registered", world.running(n, Run())
        return
    reserved = node.entry is not None and node.entry.role is RosterRole.WRITER
    world = world.having(n, node._replace(run=Run(), uses=node.uses | {run.resource}))
    yield f"is permitted {run.resource}", permitted(world, n, run.resource, blind=run.outdated or not reserved)


def _lower(world: World, n: int, _scenario: Scenario) -> Iterator[Next]:
    """``Reservations._continue_unreserved``."""
    before, entry = roster(world.store), entry_of(world.store, n)
    if not before.leases_of(boot(n)) or (entry is not None and entry.is_deposed):
        yield "refuses: the lease was taken over meanwhile", world.running(n, Run())
    elif why := joining.reason_to_reserve(before, boot(n)):
        yield f"refuses: {why}", world.running(n, Run())
    else:
        run = Run("read to leave", world.nodes[n].run.resource)
        yield (
            "lowers its lease",
            _stored(world, n, written(world.store, leaving.without_promises(before, boot(n))), run),
        )


# ---- leaving and watching


@cache
def _left(store: Store, found: ReservationReport | None, n: int) -> tuple[Store, tuple[int, ...]]:
    after, keys = leaving.leave(roster(store), found, boot(n))
    return written(store, after), keys


def _untidy(world: World, n: int) -> bool:
    """True if to leave would change anything."""
    return _left(world.store, report(world.array), n) != (world.store, ())


def _read_to_leave(world: World, n: int, scenario: Scenario) -> Iterator[Next]:
    run = Run("leave", world.nodes[n].run.resource)
    if unanswered(world, n, scenario):
        yield "leaves while a command has no answer", world.running(n, run)
        return
    yield "reads the array to leave", world.running(n, run._replace(report=report(world.array)))
    if "fault" in world.left:
        yield "leaves while no path answers", world.spending("fault").running(n, run)


def _leave(world: World, n: int, scenario: Scenario) -> Iterator[Next]:
    run = world.nodes[n].run
    store, keys = _left(world.store, run.report, n)
    deposed = frozenset(NAMES.index(member.node) for member in store.members if member.is_deposed)
    if run.resource:
        after = Run("permit", run.resource)
    elif any(row.node == n for row in store.leases):
        after = Run("release")
    elif deposed and run.report is not None and not run.report.type:  # ``Reservations.clean_up``
        after = Run("read", "", deposed, progress=_BEGUN)
    else:
        after = Run()
    spare = newcomer(world, n).key
    world = _stored(world, n, store, after)
    if world.nodes[n].admission is None:  # the gate admits any path from now on
        world = world.having(n, world.nodes[n]._replace(withheld=frozenset()))
    if not keys or run.report is None:
        yield "leaves the roster, or stays idle", world
        return
    for port in scenario.ports(n):  # ``LunPorts.unregister``
        queue = (
            *(Command("unregister", port, key) for key in keys if scenario.nvme),
            Command("register", port, spare),
            *(Command("preempt", port, spare, key, run.report.type or ReservationType.WE) for key in keys),
            Command("unregister", port, spare),
        )
        yield "leaves the roster", world.running(n, after._replace(doing="send", then=after.doing, queue=queue))


def _release(world: World, n: int, _scenario: Scenario) -> Iterator[Next]:
    store = world.store._replace(leases=frozenset(row for row in world.store.leases if row.node != n))
    yield "gives its leases back", world._replace(store=store).running(n, Run())


def _examine(world: World, n: int, _scenario: Scenario) -> Iterator[Next]:
    node = world.nodes[n]
    assert node.run.report is not None
    store, standing = examined(world.store, node.run.report, n, node.entry)
    yield f"its watch finds it {standing.name.lower()}", _stored(world, n, store, Run())


_STEPS: dict[str, Callable[[World, int, Scenario], Iterator[Next]]] = {
    "": _idle,
    "ask": _ask,
    "read": _read,
    "ask the paths": _ask_paths,
    "advance": _advance,
    "send": _send,
    "unbar": _unbar,
    "permit": _permit,
    "lower": _lower,
    "read to leave": _read_to_leave,
    "leave": _leave,
    "release": _release,
    "examine": _examine,
}
