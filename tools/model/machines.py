# SPDX-License-Identifier: GPL-2.0-or-later
"""Machines and what runs on them beside the daemon: clocks, faults, the keeper, the guard, who uses the device.

Until when a node may write says ``model/deadlines.py``; what the guard lets through ``kernel/decide.py``, which a test
holds against the C code.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache

from enforcer.kernel.abi import GuardFlag
from enforcer.kernel.abi import GuardState as Entry
from enforcer.kernel.decide import GuardDecision, GuardInput, decide
from enforcer.model.disks.resource import Mode
from enforcer.model.lease import Guarantee
from enforcer.model.lifecycle import LeaseState, allows_waiver
from tools.model.state import (
    FIGURES,
    NAMES,
    OVER,
    TICK_NS,
    TTL,
    WAITED,
    Node,
    Paths,
    Scenario,
    Session,
    Violation,
    World,
)

Next = tuple[str, World]


# ---- time and faults


def tick(world: World, scenario: Scenario) -> World:
    """One second passes."""
    before = world.store.sessions
    sessions = tuple(s._replace(left=s.left - 1) if s is not None and s.left > 1 else None for s in before)
    nodes = [_older(node, scenario) if node.on and not node.paused else node for node in world.nodes]
    for n in scenario.steady:
        if before[n] is not None:
            sessions = tuple(before[i] if i == n else s for i, s in enumerate(sessions))
            nodes[n] = nodes[n]._replace(t0=0)
    return world._replace(store=world.store._replace(sessions=sessions), nodes=(nodes[0], nodes[1]))


def _older(node: Node, scenario: Scenario) -> Node:
    t0 = min(node.t0 + 1, OVER)
    cut = scenario.self_fencing and "cut-fails" not in scenario.breaks
    silent = cut and not node.late and FIGURES.silent_ns(-t0 * TICK_NS) <= 0
    renewal = node.renewal and (min(node.renewal[0] + 1, OVER), node.renewal[1])
    absent = tuple((boot, min(age + 1, WAITED)) for boot, age in node.absent)
    node = node._replace(t0=t0, renewal=renewal, absent=absent)
    if not silent or node.use < 2:
        return node
    if node.further and _passes(node, scenario, cluster=False):  # it is judged while the cut is under way
        return node._replace(use=2, further=False, late=True)
    return node._replace(use=0)


def faults(world: World, n: int, scenario: Scenario) -> Iterator[Next]:
    """What can go wrong on a node, and what mends it."""
    node, cut = world.nodes[n], scenario.self_fencing
    if not node.on:
        yield "boots", world.having(n, Node(boot=node.boot + 1, keeper=1, adopted=False))
        if world.store.sessions[n] is None and (n, node.boot) not in world.store.fenced:
            store = world.store._replace(fenced=world.store.fenced | {(n, node.boot)})
            yield "its fencing is confirmed", world._replace(store=store)
        return
    if node.paused:
        yield "goes on", world.having(n, node._replace(paused=False))
    if node.paths is not Paths.LIVE:
        yield "a path returns", world.having(n, node._replace(paths=Paths.LIVE))
    if node.paths is Paths.NONE and not node.daemon:
        yield "it is forgotten which LUN its map leads to", world.having(n, node._replace(paths=Paths.UNKNOWN))
    if not world.faults or n in scenario.steady:
        return
    less = world._replace(faults=world.faults - 1)
    if world.store.sessions[n] is not None and ("session-ended-early" in scenario.breaks or not cut):
        yield "its session is ended too early", less.session(n, None)
    yield "loses its power", less.having(n, Node(on=False, boot=node.boot))
    if node.paused:
        return
    if "hypervisor-pauses" in scenario.breaks or not cut:
        yield "is paused, and its clock stands still", less.having(n, node._replace(paused=True))
    if node.daemon:
        dead = node._replace(
            daemon=False,
            life=LeaseState(),
            sure=0,
            told=0,
            permit=False,
            doing="",
            answer=None,
            absent=(),
            adopted=False,
        )
        yield "enforcerd dies", less.having(n, dead._replace(scan=0))
    if node.keeper:
        yield "the keeper dies", less.having(n, node._replace(keeper=0, renewal=None))


# ---- the keeper


def keeper(world: World, n: int) -> Iterator[Next]:
    """The process that renews the session and writes the deadline."""
    node, store = world.nodes[n], world.store
    if not node.keeper:
        yield "the keeper starts", world.having(n, node._replace(keeper=1))
        return
    if node.renewal is not None:
        age, created = node.renewal
        yield "keeper: the answer arrives", world.having(n, _answered(node, age, created))
        if age:
            yield "keeper: waits no longer for the answer", world.having(n, node._replace(renewal=None))
        return
    session, fenced = store.sessions[n], (n, node.boot) in store.fenced
    if node.keeper == 2:
        good = session is not None and session.created == node.session and not fenced
        if good and node.t0 == 0:
            return  # renewed in this very second
        if good and session is not None:
            world = world.session(n, session._replace(left=TTL))
        renewal = (0, node.session if good else 0)
        yield "keeper: a renewal reaches the store", world.having(n, node._replace(renewal=renewal))
    elif not fenced and session is None:
        created = store.revision + 1
        world = world._replace(store=store._replace(revision=created)).session(n, Session(node.boot, TTL, created))
        yield "keeper: a session is opened in the store", world.having(n, node._replace(renewal=(0, created)))
    elif not fenced and session is not None and session.boot == node.boot:
        world = world.session(n, session._replace(left=TTL))
        found = node._replace(renewal=(0, session.created))
        yield "keeper: its session is found in the store", world.having(n, found)


@cache
def _renewed(t0: int, age: int) -> int:
    """The age of the new t0, by the arithmetic of the keeper; now is 0."""
    return min(OVER, -(FIGURES.renewed_ns(-t0 * TICK_NS, -age * TICK_NS, 0) // TICK_NS))


def _answered(node: Node, age: int, created: int) -> Node:
    if not created:  # lost
        return node._replace(renewal=None, keeper=1, session=0, t0=OVER)
    return node._replace(renewal=None, keeper=2, session=created, t0=_renewed(node.t0, age))


@cache
def stop_ns(t0: int) -> int:
    """The kernel's deadline of a renewal of that age; now is 0, and so is a deadline that is not there."""
    return FIGURES.stop_ns(-t0 * TICK_NS) if t0 < OVER else 0


# ---- who uses the device


def caller(world: World, n: int, scenario: Scenario) -> Iterator[Next]:
    """Opens and closes. Raises Violation for one that comes too late, or would read what is not true any more."""
    node = world.nodes[n]
    if node.further:
        yield _judge_further(world, n, scenario)
    elif node.use == 2 and scenario.reopens:
        yield "a further open is counted", world.having(n, node._replace(further=True))
    if node.use in (0, 1):
        what = "a permitted open" if node.use else "an open that nobody asked about"
        using = node.using if node.use else _unasked(n, scenario)
        cluster = bool(node.use) and using is Mode.CW
        passed = "guard-not-attached" in scenario.breaks or _passes(node, scenario, cluster)
        reads_old = node.old and using is not Mode.CW
        if passed and reads_old and "guard-not-attached" not in scenario.breaks:
            raise Violation(f"{NAMES[n]} opens the device with blocks in its cache that another node has changed")
        if passed and stop_ns(node.t0) <= 0 and "guard-not-attached" not in scenario.breaks:
            raise Violation(f"{NAMES[n]} begins to write after its deadline")
        if passed:
            yield f"{what} passes the guard", world.having(n, node._replace(use=2, using=using, permit=False))
        elif node.use:
            yield f"{what} is refused by the guard", world.having(n, node._replace(use=0, permit=False))
    elif node.use == 2:
        yield "its last close begins to flush", world.having(n, node._replace(use=3))
    elif node.paths is Paths.LIVE:
        yield "its last close ends", world.having(n, node._replace(use=0))


def _judge_further(world: World, n: int, scenario: Scenario) -> Next:
    """Judge a further open for writing; the use before it may have ended meanwhile. Raises Violation."""
    node = world.nodes[n]._replace(further=False)
    goes_on = node.use > 1 and node.using is Mode.EX
    if not _passes(world.nodes[n], scenario, cluster=False):
        if goes_on and node.entry is Entry.LIVE and not scenario.self_fencing:
            raise Violation(f"{NAMES[n]} is refused a device that it writes to anyway")
        return "a further open is refused by the guard", world.having(n, node)
    if stop_ns(node.t0) <= 0 and not goes_on:
        raise Violation(f"{NAMES[n]} begins to write after its deadline")
    # The model tracks one use per node. A permitted open that is on its way joins that use, and its permit ends.
    return "a further open passes the guard", world.having(n, node._replace(use=2, permit=False))


def _passes(node: Node, scenario: Scenario, cluster: bool) -> bool:
    written = node.use > 1 and node.using is not Mode.PR
    written |= node.further and "open-is-its-own-use" in scenario.breaks
    mode = Mode.CW if node.shared else Mode.EX
    return _guard(node.entry, _flags(mode, scenario.guarantee, written), node.t0, cluster)


@cache
def _flags(mode: Mode, guarantee: Guarantee, written: bool) -> GuardFlag:
    flags = GuardFlag.DEADLINE
    flags |= GuardFlag.CLUSTER if mode is Mode.CW else 0
    flags |= GuardFlag.WAIVER if allows_waiver(mode, guarantee) else 0
    return flags | (GuardFlag.WRITTEN if written else 0)


def _unasked(n: int, scenario: Scenario) -> Mode:
    """Whoever asks nobody writes, unless the device is write-protected."""
    return Mode.PR if all(claim.mode is Mode.PR for claim in scenario.wants[n]) else Mode.EX


@cache
def _guard(entry: Entry, flags: GuardFlag, t0: int, cluster: bool) -> bool:
    asked = GuardInput(entry, flags, 0, max(0, stop_ns(t0)), True, False, False, False, False, cluster=cluster)
    return decide(asked) is GuardDecision.PASS
