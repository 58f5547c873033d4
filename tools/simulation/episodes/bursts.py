# SPDX-License-Identifier: GPL-2.0-or-later
"""Bursts: uses of several volumes of one LUN begin at once and end at once, also as a failover."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import NamedTuple

from tools.simulation import network
from tools.simulation.conditions import Fault
from tools.simulation.episodes.drills import MARGIN_S, MOVE_S
from tools.simulation.judges.quiet import AT_ONCE_S, CALM_S, QUIET_S, Attempt, fail, settle, until_joined
from tools.simulation.machine import disks
from tools.simulation.play import begin
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.site import Site
from tools.simulation.steps import Step
from tools.simulation.storage import STRANGER, Setup

VOLUMES = 6
_LONG_S = 1000.0
_USES = ("mount", "mount", "fsconfig", "open", "open", "fsck")
_OF_WRITES = ("lost-answers", "lost-answers", "late-answers", "late-writes", "stuck-writes", "repeats")
_NTH = {"sectors": (2, 3, 4, 6, 8), "flush": (1, 2, 3, 4), "release": (1, 2, 3, 3)}


class Burst(NamedTuple):
    """One node wants all these volumes at once. With faults or a killed caller, it has a second try without them."""

    uses: tuple[Step, ...]  # each with its kind and its volume; a twist holds for the disturbed try alone
    taker: int = 1
    holder: int = 0
    failover: str = ""  # the holder has them before, until a "move", or until it loses its "power" or is "away"
    obstacle: str = ""  # the volume of one use is "held" by another node, or "marked" by a stranger
    blocked: int = 0  # that volume
    at_begin: tuple[Step, ...] = ()  # faults that wait for their cues while the uses begin
    at_end: tuple[Step, ...] = ()  # and while they end


def plan_bursts(seed: int, setup: Setup) -> tuple[Burst, ...]:
    """Plan one. It has its own dice, so the rest of the plan does not depend on it."""
    dice = random.Random(f"burst {seed}")
    holder, taker = dice.sample(range(setup.nodes), 2)
    uses = [Step(dice.choice(_USES), disk=volume) for volume in dice.sample(range(setup.volumes), setup.volumes)]
    failover = dice.choice(("", "", "move", "power", "power" if setup.takeover == "none" else "away"))
    obstacle = dice.choice(("", "held", "marked"))
    if obstacle == "held" and setup.nodes == 2 and failover in ("power", "away"):  # no node is left to hold it
        obstacle = "marked"
    if dice.random() < 0.4:
        killed = dice.randrange(len(uses))
        uses[killed] = uses[killed]._replace(twist="kill", size_s=dice.choice((0.002, 0.01, 0.03, 0.1)))
    cues = ["grant", "grant", "grant", "sectors", "sectors", "flush", "inquiry"]
    cues += ["reserve", "roster"] * (setup.takeover == "reserve")
    at_begin = tuple(_fault(dice, taker, cue) for cue in dice.sample(cues, dice.choice((0, 1, 1, 2, 2))))
    at_end = tuple(_fault(dice, taker, cue) for cue in ("release", "flush") if dice.random() < 0.5)
    return (Burst(tuple(uses), taker, holder, failover, obstacle, dice.choice(uses).disk, at_begin, at_end),)


def _fault(dice: random.Random, node: int, cue: str) -> Step:
    """Plan a fault at a cue. The first caller is served alone, so it is mostly not the first such moment."""
    nth = dice.choice(_NTH.get(cue, (1, 2, 2, 2)))
    step = Step("kill-daemon", node, 0.5, cue=cue, cue_node=node, nth=nth, size_s=dice.choice((0.3, 1, 4)))
    if dice.random() < 0.35:
        return step._replace(lag_s=dice.choice((0, 0.003, 0.01)))
    what = dice.choice(_OF_WRITES if cue in network.WRITES else disks.FAULTS)
    return step._replace(what=what, twist=cue, for_s=dice.choice((0.01, 0.01, 1, 3)))


def hold_burst(site: Site, burst: Burst) -> None:
    """Play it in a cluster that has settled, and leave the cluster settled."""
    world.say("plan", str(burst))
    with contextlib.ExitStack() as lasting:
        run = _Run(site, burst)
        lasting.enter_context(run.obstacle())
        if burst.failover:
            run.give_up(lasting)
        within_s = MOVE_S if burst.failover == "move" else AT_ONCE_S
        if burst.at_begin or burst.at_end or any(use.twist for use in burst.uses):
            run.disturbed_try()
            within_s = QUIET_S  # an eviction that was cut short looks like another node's
        judge = "no-takeover" if burst.failover in ("power", "away") else "stuck"
        _end(run.must_get(burst.taker, judge, within_s))
    settle(site)
    site.counts["bursts"] += 1


class _Run:
    def __init__(self, site: Site, burst: Burst) -> None:
        self._site = site
        self._burst = burst

    @contextlib.contextmanager
    def obstacle(self) -> Iterator[None]:
        """Keep one volume from the taker, if the burst says so."""
        site, burst = self._site, self._burst
        if burst.obstacle == "held":
            node = next((n for n in range(len(site.nodes)) if n not in (burst.taker, burst.holder)), burst.holder)
            use = Attempt(site, Step("mount", node, _LONG_S, disk=burst.blocked)).must_work("stuck")
            yield
            use.end()
        elif burst.obstacle == "marked":
            device = site.nodes[burst.taker].boot.kernel.block.target(site.luns, burst.blocked)
            assert device is not None
            with site.luns[0].marked(device.start, STRANGER):
                yield
        else:
            yield

    def must_get(self, node: int, judge: str, within_s: float) -> list[Attempt]:
        """Begin all uses on a node. Each must work in time, except that of the blocked volume."""
        burst = self._burst
        blocked = [use for use in burst.uses if burst.obstacle and use.disk == burst.blocked]
        uses = [use for use in burst.uses if node == burst.taker or use not in blocked]
        attempts = self._begin(node, [use._replace(twist="") for use in uses])
        for use, attempt in zip(uses, attempts, strict=True):
            if use not in blocked:
                attempt.must_work(judge, within_s)
        return attempts

    def give_up(self, lasting: contextlib.ExitStack) -> None:
        """Let the holder use the volumes and lose them. Return when they are due to the taker."""
        site, burst = self._site, self._burst
        holder, taker = site.nodes[burst.holder], site.nodes[burst.taker]
        boot = holder.boot
        held = self.must_get(burst.holder, "stuck", AT_ONCE_S)
        sleep(1)
        if burst.failover == "move":
            _end(held)
            return
        world.say("plan", f"{holder.name} falls silent: {burst.failover}")
        if burst.failover == "power":
            holder.power_off()
        else:
            lasting.callback(_end, held)
            lasting.enter_context(holder.conditions.under(Fault("away", hits=1)))
        sleep(0.1)  # a renewal may be on its way
        sleep((site.etcd.session_end_s(boot.id) or world.now) + MARGIN_S - world.now)
        by_hand = site.setup.takeover == "none"
        if by_hand and not taker.boot.verb("fence-confirm", node=holder.name, boot_id=boot.id).get("ok"):
            fail("bad-remedy", f"{taker.name} cannot confirm {boot.id} as fenced")

    def disturbed_try(self) -> None:
        """Begin and end the uses under the faults. Any may be refused. Return when the taker must have recovered."""
        site, burst = self._site, self._burst
        faults = [begin(site, step) for step in burst.at_begin]
        sleep(0.01)  # they lie in wait by then
        attempts = self._begin(burst.taker, burst.uses)
        faults += [begin(site, step) for step in burst.at_end]
        sleep(0.01)
        _end(attempts)
        for fault in faults:
            fault.join()
        until(lambda: not (site.network.on_the_way or site.network.has_waiters()), CALM_S)
        evicts = site.setup.takeover == "reserve" and burst.failover in ("power", "away")
        sleep(QUIET_S + site.setup.ttl_s * evicts)  # a node that has missed etcd evicts nobody for a ttl
        until_joined(site)

    def _begin(self, node: int, uses: Iterable[Step]) -> list[Attempt]:
        steps = dict(enumerate(use._replace(node=node, for_s=_LONG_S) for use in uses))
        attempts: dict[int, Attempt] = {}

        def attempt(number: int) -> None:
            attempts[number] = Attempt(self._site, steps[number])

        _at_once(partial(attempt, number) for number in steps)
        return [attempts[number] for number in steps]


def _end(attempts: Iterable[Attempt]) -> None:
    _at_once(attempt.use.end for attempt in attempts)


def _at_once(calls: Iterable[Callable[[], None]]) -> None:
    for thread in [world.thread.process.spawn(call) for call in calls]:
        thread.join()
