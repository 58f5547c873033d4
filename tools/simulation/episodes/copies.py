# SPDX-License-Identifier: GPL-2.0-or-later
"""Backups of virtual machines, and the drill in which one is started while its original only misses etcd."""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable
from typing import NamedTuple

from tools.simulation.conditions import Fault
from tools.simulation.judges.messages import COPY
from tools.simulation.judges.quiet import QUIET_S, Attempt, fail, settle, until_joined
from tools.simulation.machine.node import Node
from tools.simulation.machine.uses import Use
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.site import Site
from tools.simulation.steps import Step
from tools.simulation.storage import Setup

OLD_S = 305.0  # the manual lets a younger backup pass
_LONG_S = 1000.0


class Restore(NamedTuple):
    """A node's backup is made at some time during the faults, and started after them."""

    node: int = 0
    backup_at_s: float = 0.0
    holds: str = "mount"  # the original's kind of use
    reboots: bool = False  # the copy, before it tries the disk again
    is_of_last_boot: bool = False  # if the node has booted since, it gets a newer backup


def plan_restore(seed: int, setup: Setup) -> Restore | None:
    """Plan one for some of the seeds with faults. It has its own dice, so the rest of a plan stays as it is."""
    dice = random.Random(f"copy {seed}")
    if not 1 <= seed % 10 <= 5 or dice.random() >= 0.3:
        return None
    holds = dice.choice(("mount", "fsconfig", "open"))
    node, at_s = dice.randrange(setup.nodes), round(dice.uniform(1, 70), 3)
    return Restore(node, at_s, holds, reboots=dice.random() < 0.4, is_of_last_boot=dice.random() < 0.8)


class Backup:
    """The disk of a running machine at one moment, without its memory."""

    def __init__(self, node: Node) -> None:
        self.made_s, self.boot = world.now, node.boot
        self._place = node.place.parent / f"copy-{next(world.numbers)}" / node.name
        self._state = self._place.with_name("state")
        self._state.mkdir(parents=True)
        if (node.place / "state").exists():
            shutil.copytree(node.place / "state", self._state, dirs_exist_ok=True)
        world.say("plan", f"{node.name}: a backup")

    def start(self, site: Site, number: int) -> Node:
        """Put the copy in the place of a node, whose name and hardware UUID it has. The original runs on."""
        original = site.nodes[number]
        copy = Node(self._place, site.setup, site.luns, original.nameless, site.network, site.judges, original.starts)
        self._state.rename(self._place / "state")
        copy.conditions.faults.append(Fault(COPY, hits=1))
        copy.switches = original.switches
        site.nodes[number] = copy
        world.say("plan", f"{copy.boot.id} is a copy of {original.name}")
        copy.boot.install()
        return copy


def until_ready(site: Site, node: Node) -> None:
    """Wait until a new boot has its session, and has taken up its leases."""
    if not until(lambda: site.etcd.session_end_s(node.boot.id), 2 * site.setup.ttl_s + QUIET_S):
        fail("no-session", f"{node.boot.id} has no session, although no other boot renews one under its name")
    sleep(QUIET_S)
    until_joined(site)


def prepare(site: Site, plan: Restore) -> Callable[[], None]:
    """Have the backup made at its time, and return the drill."""
    made = list[Backup]()

    def back_up() -> None:
        sleep(plan.backup_at_s)
        made.append(Backup(site.nodes[plan.node]))

    def drill() -> None:
        backing_up.join()
        _restore(site, plan, made[0])

    backing_up = world.thread.process.spawn(back_up)
    return drill


def _restore(site: Site, plan: Restore, backup: Backup) -> None:
    """Play it in a cluster that has settled. The copy stays, and gets the disk once the original is confirmed off."""
    world.say("plan", str(plan))
    original = site.nodes[plan.node]
    holds = Step(plan.holds, plan.node, _LONG_S)
    Attempt(site, holds).must_work("stuck")
    if plan.is_of_last_boot and backup.boot is not original.boot:
        sleep(world.dice("backup").uniform(0, 2))  # before the count of its first lease, or after it
        backup = Backup(original)
    sleep(max(QUIET_S, backup.made_s + OLD_S - world.now))
    with original.conditions.under(Fault("away", hits=1)):
        copy = backup.start(site, plan.node)
        for boot in range(1 + plan.reboots):
            if boot:
                copy.power_off()
                copy.power_on()
            until_ready(site, copy)
            for node in range(site.setup.nodes):  # only a cut lets them in
                Use(site, holds._replace(node=node, for_s=1)).worked()
                sleep(QUIET_S)
        original.power_off()
    copy.switches[copy.name] = copy.switch
    for each in site.nodes:
        each.switches = copy.switches
    attempt = Attempt(site, holds)
    (attempt if attempt.worked else attempt.after_remedy()).must_work("bad-remedy", QUIET_S).end()
    settle(site)
    site.counts["copies"] += 1
