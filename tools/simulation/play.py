# SPDX-License-Identifier: GPL-2.0-or-later
"""Plays steps on a site, and judges the calm after them."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from tools.simulation import bystanders, network
from tools.simulation.conditions import Fault
from tools.simulation.episodes import acts
from tools.simulation.judges.quiet import CALM_S, Attempt, nothing_stays, settle
from tools.simulation.machine import disks, full_filesystems
from tools.simulation.machine.node import Boot
from tools.simulation.machine.uses import USES, Use
from tools.simulation.scheduler import TURN_S, Thread, sleep, until, world
from tools.simulation.site import Site
from tools.simulation.steps import Step
from tools.simulation.storage import MIRRORS

READY_S = 4.0  # a new cluster grants leases by then
DELAYS = (*network.FAULTS, *disks.FAULTS, "slow-state", "slow-look", "slow-callers")
BLOWS = ("kill-daemon", "kill-keeper", "stop-daemon", "stop-keeper", "restart", "starve", "power", "reload", "expire")
LOSSES = ("disk-down", "disk-gone")
_LONG_S = 1000.0
_COMPARE_S = 7.0  # a use may wait for a new comparison
_CUE_S = 10.0  # then a step is left out


def play(site: Site, steps: Iterable[Step]) -> None:
    """Do these steps side by side, and wait until their faults have ended."""
    for thread in [begin(site, step) for step in steps]:
        thread.join()


def begin(site: Site, step: Step) -> Thread:
    return world.thread.process.spawn(_do, site, step)


def calm(site: Site) -> None:
    """Let the cluster settle. Then each node must get each disk at the first try."""
    world.say("plan", "the faults have ended")
    settle(site)
    use_free_disks(site)


def use_free_disks(site: Site) -> None:
    """Let each node of a cluster that has settled use each disk."""
    dice = world.dice("free disks")
    for number, node in enumerate(site.nodes):
        for disk in range(1 if site.setup.stack in (*MIRRORS, "multipath") else 2):
            Attempt(site, Step(dice.choice(("mount", "fsconfig")), number, disk=disk)).must_work("stuck").worked()
        nothing_stays(site, "res")
        node.boot.judge_tasks()
    if site.setup.nameless:
        _use_nameless_disks(site)


def _use_nameless_disks(site: Site) -> None:
    """The copies must mount side by side. Each node must get the shared disk, while the others try it too."""
    nodes = range(site.setup.nodes)

    def hold(node: int, disk: int, what: str = "mount") -> Use:
        return Attempt(site, Step(what, node, _LONG_S, disk=disk, nameless=True)).must_work("stuck", _COMPARE_S)

    copies = [hold(node, 1) for node in nodes]
    sleep(2 * _COMPARE_S)
    for use in (*(hold(node, 1, "fsconfig") for node in nodes), *copies):  # the kernel alone judges a second mount
        use.end()
    for node in nodes:
        use = hold(node, 0)
        Use(site, Step("mount", node - 1, nameless=True)).worked()
        use.end()
        nothing_stays(site, "res")


def _do(site: Site, step: Step) -> None:
    sleep(step.at_s)
    if step.cue:
        if not all(site.nodes[step.cue_node].conditions.wait_for(step.cue, _CUE_S) for _ in range(step.nth)):
            return
        sleep(step.lag_s)
    node = site.nodes[step.node]
    if not node.boot.host.on:
        return
    if step.what in USES:
        Use(site, step)
    elif step.what == "edit":
        acts.edit(site, step, partial(_do, site))
    elif step.what == "late-lun":
        acts.attach_late(site, step)
    elif step.what in full_filesystems.FAULTS:
        acts.fill(site, step)
    elif step.what == "stranger":
        bystanders.mount_elsewhere(site, step)
    elif step.what == "read":
        bystanders.read(site, step)
    else:
        _disturb(site, step)


def _disturb(site: Site, step: Step) -> None:
    node = site.nodes[step.node]
    world.say("plan", f"{node.name}: {step.what} {step.twist} for {step.for_s:g} s, size {step.size_s:g} s")
    with node.conditions.under(Fault(step.what, step.size_s, step.twist, hits=step.what not in DELAYS)) as fault:
        if step.what in DELAYS:
            sleep(step.for_s)
        elif step.what in LOSSES:
            _lose_disk(site, node.boot, step)
        else:
            _strike(site, node.boot, step)
    site.counts["faults"] += bool(fault.hits)


def _lose_disk(site: Site, boot: Boot, step: Step) -> None:
    """A disk fails its commands for a while, or is deleted and comes back as a new one."""
    block = boot.kernel.block
    present = block.disks()
    disk = present[step.disk % len(present)] if present else None
    if disk is None or disk.down or disk.lun is None:
        return
    world.say(boot.id, f"{disk.name} is {step.what.removeprefix('disk-')}")
    block.set_down(disk, True)
    if step.what == "disk-gone":
        block.remove(disk)
        boot.multipathd.paths_changed()
    site.judges.check()
    with boot.node.conditions.under(Fault(f"{disk.name} down", hits=1)):
        sleep(step.for_s)
    if boot.host.on:
        world.say(boot.id, f"{block.revive(disk).name} is back")
        boot.multipathd.paths_changed()
        site.judges.check()


def _strike(site: Site, boot: Boot, step: Step) -> None:
    what, _, program = step.what.partition("-")
    process = boot.running.get(program or "daemon")
    if what == "power":
        boot.node.power_off()
        sleep(step.for_s)
        if step.disk:
            other = site.nodes[step.node - 1].boot
            other.users.spawn(lambda: other.verb("fence-confirm", node=boot.node.name, boot_id=boot.id))
            sleep(1)
        boot.node.power_on()
    elif what == "kill":
        boot.kill(program, step.for_s)
        sleep(step.for_s)
    elif what == "stop" and process:
        process.stopped_until_s = world.now + step.for_s
        sleep(step.for_s)
    elif what == "starve" and process:
        process.turn_s = 0.02
        sleep(step.for_s)
        process.turn_s = TURN_S
    elif what == "restart" and process and boot.terminate():
        if not until(lambda: not process.alive, CALM_S):
            world.wrong("no-end", f"{process.name} does not end")
    elif what == "reload":
        boot.verb("policy-reload")
    elif what == "expire":
        site.etcd.end_session(boot.node.name)
