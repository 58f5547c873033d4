# SPDX-License-Identifier: GPL-2.0-or-later
"""Rare events in a quiet cluster, each with the promises that hold then. The seed picks their details.

In a storm, the limits of these promises would excuse nearly every outcome.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import NamedTuple

from tools.simulation import wirings
from tools.simulation.conditions import Fault
from tools.simulation.episodes import acts, standby
from tools.simulation.episodes.controllers import controller_switch
from tools.simulation.judges import messages
from tools.simulation.judges.quiet import QUIET_S, Attempt, fail, nothing_stays, until_joined
from tools.simulation.machine.block import Device
from tools.simulation.machine.gate import Refused
from tools.simulation.machine.tasks import running
from tools.simulation.machine.uses import Use
from tools.simulation.play import begin, play
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.site import Site
from tools.simulation.steps import Step
from tools.simulation.storage import MIRRORS, STACKS, TAKEOVERS

_LONG_S = 1000.0
_NEWS_S = 20.0  # for a slow look at all processes, and a few rounds
_TAKEOVER_S = 5.6  # after the ttl
_GROWTH = 1024  # sectors


def _hold(site: Site, what: str, node: int, disk: int = 0) -> Use:
    return Attempt(site, Step(what, node, _LONG_S, disk=disk)).must_work("stuck", 2 * QUIET_S)


def _must_refuse(site: Site, step: Step, judge: str, why: str, device: Device | None = None) -> None:
    if Use(site, step, device).worked():
        fail(judge, f"{site.nodes[step.node].name} permits {step.what} of disk {step.disk}, although {why}")


def _guarantees(site: Site, node: int) -> dict[str, str]:
    leases = ((key, lease) for key, lease in site.etcd.records("res/").items() if key.startswith("wwn"))
    return {key: lease["guarantee"] for key, lease in leases if lease["boot_id"] == site.nodes[node].boot.id}


def _maybe_restart(site: Site, dice: random.Random, node: int) -> None:
    if blow := dice.choice(("", "restart", "kill-daemon")):
        play(site, [Step(blow, node)])
        sleep(QUIET_S)


def _fall_silent(site: Site, node: int) -> None:
    """Keep a node from etcd until a takeover is due. The judge ``broken-cut`` then finds each use that can write."""
    with site.nodes[node].conditions.under(Fault("away", hits=1)):
        sleep(site.setup.ttl_s + _TAKEOVER_S)


# -- a node boots with a stack that runs already ---------------------------------------------------------------------


def _boot_with_stack(site: Site, dice: random.Random, uses: tuple[str, ...] = ("mount", "fsconfig")) -> Use:
    """Reboot node-1. Its initramfs starts a stack before the gate."""
    node = site.nodes[1]
    node.power_off()
    sleep(1)
    node.power_on(install=False)
    stack = Use(site, Step(dice.choice(uses), 1, _LONG_S, twist="early"))
    begin(site, Step("slow-look", 1, _NEWS_S, size_s=dice.choice((0.1, 3, 7))))
    sleep(1)
    assert stack.ready
    node.boot.install()
    return stack


def _await_adoption(site: Site) -> None:
    boot = site.nodes[1].boot
    files = [file for file in boot.kernel.block.files if file.writes and file.device.lun]
    if not until(lambda: not any(file.unprotected for file in files), site.setup.ttl_s + _NEWS_S):
        fail("no-lease", f"{boot.id} has not leased the stack that it has booted with")
    sleep(QUIET_S)


def adopted_use(site: Site, dice: random.Random) -> None:
    """The disk is free, so the stack gets its lease. It keeps that for as long as it runs, and no longer."""
    stack = _boot_with_stack(site, dice, ("mount", "open", "fsconfig"))  # a raw open has no claim to keep its lease
    _await_adoption(site)
    until_joined(site)
    begin(site, Step("slow-look", 1, _NEWS_S, size_s=dice.choice((0.1, 7))))
    _maybe_restart(site, dice, 1)
    sleep(QUIET_S)
    if site.setup.stack not in MIRRORS:  # a further use is counted, and its end must not free the lease
        _hold(site, dice.choice(("open", "mount")), 1).end()
        sleep(QUIET_S)
    _must_refuse(site, Step("mount", 0), "two-writers", "node-1 has adopted a use of it")
    if set(_guarantees(site, 1).values()) == {"cut"} and dice.random() < 0.5:
        _fall_silent(site, 1)
        stack.end()
        return
    stack.end()
    sleep(_NEWS_S)
    _hold(site, "mount", 0).end()


def double_use(site: Site, dice: random.Random) -> None:
    """Another node has the disk. Both must say so, and admit nothing new. Afterwards the stack is outdated."""
    holder = _hold(site, "mount", 0)
    stack = _boot_with_stack(site, dice)

    def silent() -> list[str]:
        return [node.name for node in site.nodes[:2] if not node.conditions.had((messages.CONFLICT,), _LONG_S)]

    if not until(lambda: not silent(), site.setup.ttl_s + _NEWS_S):
        fail("unreported", f"a disk is in use on two nodes, and {silent()} do not say so")
    _maybe_restart(site, dice, dice.randrange(2))
    uses = ("open",) if site.setup.stack in MIRRORS else ("open", "mount", "fsconfig")
    for node in (0, 1):
        _must_refuse(site, Step(dice.choice(uses), node), "double-use", "it is in use on two nodes")
    if dice.random() < 0.3:
        stack.end()
        sleep(_NEWS_S)
        _hold(site, "open", 0).end()
        holder.end()
        return
    if not until(lambda: standby.warns_of_standby(site), 2 * standby.NEWS_S, every_s=QUIET_S):
        fail("unannounced", "node-1 has an outdated stack on a disk of node-0, and no finding there says so")
    holder.end()
    _await_adoption(site)
    _maybe_restart(site, dice, 1)
    devices = site.nodes[1].boot.kernel.block.devices.values()
    array = next((each for each in devices if each.lun is None), None)  # a member's raw sectors are never outdated
    _must_refuse(site, Step(dice.choice(uses), 1), "outdated-use", "its stack has missed the writes of node-0", array)
    _must_refuse(site, Step("mount", 0), "two-writers", "the stack of node-1 still runs")
    stack.end()
    sleep(_NEWS_S)
    _hold(site, "mount", 1).end()


# -- a path arrives under a lease that promises a cut ----------------------------------------------------------------


def _add_path(site: Site) -> Device:
    boot = site.nodes[0].boot
    path = boot.kernel.block.add_disk(site.luns[0], f"{boot.node.name},i,{next(world.numbers):#x}")
    world.say(boot.id, f"{path.name} is a new path")
    boot.multipathd.paths_changed()
    return path


def new_path(site: Site, dice: random.Random) -> None:
    """The cut must reach a path that is newer than the lease, and a path that comes after the cut must not end it."""
    uses = [_hold(site, dice.choice(("mount", "open")), 0)]
    sleep(2)
    _maybe_restart(site, dice, 0)
    path = _add_path(site)
    sleep(QUIET_S)
    uses.append(Use(site, Step("open", for_s=_LONG_S), device=path))
    sleep(2)
    if not uses[-1].ready:
        fail("own-disk", f"node-0 cannot open its disk by the new path {path.name}")
    if site.setup.stack == "multipath" and dice.random() < 0.5:
        uses.pop().end()
    with site.nodes[0].conditions.under(Fault(messages.CUT, hits=1)):
        _fall_silent(site, 0)
        sleep(dice.choice((0, QUIET_S, QUIET_S)))  # then it has its session again
        if site.setup.stack == "multipath":
            _add_path(site)
        sleep(QUIET_S)
    for use in uses:
        use.end()


# -- a partition is resized in the kernel ----------------------------------------------------------------------------


def _resize(site: Site, growth: int) -> bool:
    """Let resizepart give the first partition of node-0 so many sectors more than the table does. False if refused."""
    boot = site.nodes[0].boot
    part = boot.kernel.block.target(site.luns, 0)
    size = site.luns[0].partitions[0][1] + growth
    assert part is not None

    def resizepart() -> None:
        with running("resizepart") as task:
            try:
                boot.kernel.resize(task, part, size)
            except Refused:
                return
        done.append(True)
        site.judges.check()

    done = list[bool]()
    boot.users.spawn(resizepart).join()
    world.say(boot.id, f"resizepart {part.name} {size}: {'done' if done else 'refused'}")
    return bool(done)


def resized_partition(site: Site, dice: random.Random) -> None:
    """A partition in use grows over the next one only under the whole disk's lease, which stays until it shrinks."""
    own = _hold(site, dice.choice(("mount", "open")), 0)
    neighbour = _hold(site, "mount", 1, disk=1)
    if dice.random() < 0.5:
        begin(site, Step("kill-daemon", for_s=1))
        sleep(0.5)
    _resize(site, _GROWTH)
    sleep(QUIET_S)
    if not _resize(site, 0):
        fail("stuck", "node-0 cannot give a partition the size that the table has")
    neighbour.end()
    sleep(QUIET_S)
    if not _resize(site, _GROWTH):
        fail("stuck", "node-0 cannot resize a partition of a disk that no other node uses")
    _maybe_restart(site, dice, 0)
    sleep(_NEWS_S)
    _must_refuse(site, Step("mount", 1, disk=1), "two-writers", "a partition of node-0 has grown over it")
    if not _resize(site, 0):
        fail("stuck", "node-0 cannot undo a resize")
    sleep(_NEWS_S)
    _hold(site, "mount", 1, disk=1).end()
    own.end()


# -- an edit of the settings outlasts the leases ---------------------------------------------------------------------


def _must_promise(site: Site, disk: int, guarantee: str) -> None:
    before = _guarantees(site, 0)
    use = _hold(site, "mount", 0, disk)
    for key, found in _guarantees(site, 0).items():
        if key not in before and found != guarantee:
            fail("no-promise" if found == "none" else "false-promise", f"the new lease {key} promises {found}")
    use.end()


def lasting_edit(site: Site, dice: random.Random) -> None:
    """Both programs restart under a mounted disk. Its lease keeps its cut. A new one follows the edit."""
    held = _hold(site, "mount", 0)
    name = dice.choice(("no-cut", "no-cut", "pauses", "pauses", "shorter-cut", *dice.sample(list(acts.SAFE), 1)))
    guarantee = "none" if name in ("no-cut", "pauses") else "cut"
    with acts.edited(site.nodes[0], name):
        acts.restart_both(site.nodes[0], dice)
        sleep(QUIET_S)
        if set(_guarantees(site, 0).values()) != {"cut"}:
            fail("no-promise", "the lease of the mounted disk has lost its cut")
        if site.setup.stack in ("disks", "partitions", "volumes") and dice.random() < 0.5:
            _must_promise(site, 1, guarantee)
        if dice.random() < 0.3:
            _fall_silent(site, 0)
        held.end()
        nothing_stays(site, "res")
        sleep(_NEWS_S)
        until_joined(site)
        _must_promise(site, 0, guarantee)
        nothing_stays(site, "res")
    acts.restart_both(site.nodes[0], dice)
    sleep(QUIET_S)
    until_joined(site)
    _must_promise(site, 0, "cut")


class Episode(NamedTuple):
    """``play`` needs a cluster that has settled, with one of these stacks and takeovers."""

    play: Callable[[Site, random.Random], None]
    stacks: tuple[str, ...] = STACKS
    takeovers: tuple[str, ...] = TAKEOVERS


EPISODES = {
    "adopted-use": Episode(adopted_use),
    "double-use": Episode(double_use, takeovers=("none", "cut")),
    "new-path": Episode(new_path, ("disks", "multipath"), ("cut",)),
    "resized-partition": Episode(resized_partition, ("partitions",)),
    "lasting-edit": Episode(lasting_edit, takeovers=("cut",)),
    "controller-switch": Episode(controller_switch, ("multipath", "multipath", "disks", "partitions", "volumes")),
    "separate-gateways": Episode(wirings.separate_gateways, takeovers=("reserve",)),
    "hidden-paths": Episode(wirings.hidden_paths, takeovers=("reserve",)),
    "unready-standby": Episode(standby.unready_standby),
}
