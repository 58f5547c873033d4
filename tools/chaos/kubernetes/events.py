# SPDX-License-Identifier: GPL-2.0-or-later
"""Events in the life of a machine that holds a disk. Each meets a fault, and leads to a failover or a move that is due.

Nobody here lies: a machine is tainted only if it is off, if it has renewed since, or if it does not have the disk.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from tools.chaos.kubernetes.faults import cut_off
from tools.chaos.kubernetes.judge import Broken
from tools.chaos.kubernetes.scene import DUE_S, Scene
from tools.chaos.kubernetes.site import TTL_S, Machine, persist
from tools.lab import pace
from tools.lab.kubernetes.node import Program

SILENT_S = 2 * TTL_S  # by then, all others count a silent machine as gone
BRIEF_S = 10  # for so long, Self Node Remediation leaves its taint


def move(scene: Scene) -> None:
    with scene.fault():
        scene.holder.umount(scene.disk)
        if scene.dice.random() < 0.5:
            scene.holder.node.detach(scene.disk)
    scene.failover()


def restart(scene: Scene, program: Program) -> None:
    """The use may end while the program is away."""
    with scene.fault():
        scene.holder.node.stop(program)
        scene.wait(scene.dice.uniform(0, SILENT_S))
        if scene.dice.random() < 0.5:
            scene.holder.umount(scene.disk)
        scene.holder.node.start(program)
    scene.move()


def freeze(scene: Scene) -> None:
    with scene.fault():
        scene.holder.node.pause()
        scene.wait(SILENT_S)
        scene.holder.node.resume()
    scene.move()


def reboot(scene: Scene) -> None:
    """No taint is needed, because the new boot proves that the old one is over."""
    with scene.fault():
        scene.power_off(scene.holder)
        scene.holder.power_on()
    scene.failover()


def taint_in_fault(scene: Scene) -> None:
    """The power fails before the fault."""
    scene.power_off(scene.holder)
    with scene.fault():
        scene.holder.taint()
    _failover_and_return(scene)


def loss_in_fault(scene: Scene) -> None:
    """The taint comes after the fault. The last renewal may have been unable to read the Node."""
    with scene.fault():
        scene.power_off(scene.holder)
    scene.wait(TTL_S)
    scene.holder.taint()
    _failover_and_return(scene)


def brief_taint(scene: Scene) -> None:
    """The taint comes long after the loss, and has gone before any other machine sees one of the disks."""
    with scene.fault(rival_tries=False):
        scene.power_off(scene.holder)
    scene.rest()
    scene.wait(SILENT_S, rival_tries=False)
    scene.holder.taint()
    scene.wait(BRIEF_S, rival_tries=False)
    scene.holder.taint(tainted=False)
    _failover_and_return(scene)


def early_taint(scene: Scene) -> None:
    """The holder dies under a taint, which proves nothing. The next one counts."""
    scene.holder.taint()
    scene.await_renewals(scene.holder)
    with scene.fault():
        scene.power_off(scene.holder)
    scene.holder.taint(tainted=False)
    scene.wait(SILENT_S)
    scene.holder.taint()
    _failover_and_return(scene)


def outlived_taint(scene: Scene) -> None:
    """The holder runs on under a taint, and is then cut off."""
    scene.holder.taint()
    scene.await_renewals(scene.holder)
    with cut_off(scene.holder.relays):
        with scene.fault():
            pass
        scene.wait(SILENT_S)
    scene.holder.taint(tainted=False)
    scene.move()


def node_deleted(scene: Scene) -> None:
    """The holder is cut off, and registers again when it is back."""
    with cut_off(scene.holder.relays):
        with scene.fault():
            persist(scene.holder.node.delete_node)
        scene.wait(SILENT_S)
    persist(scene.holder.node.register)
    scene.move()


def replacement_tainted(scene: Scene) -> None:
    """The holder is cut off. Another machine registers under its name, and is tainted before it has a session."""
    new = scene.site.new_machine(scene.step.holder)
    new.node.boot_id = "of-a-replacement"
    with cut_off(scene.holder.relays):
        with scene.fault():
            persist(scene.holder.node.delete_node)
            persist(new.node.register)
            new.taint()
        scene.wait(SILENT_S)
        new.taint(tainted=False)
        new.power_on()
        scene.wait(SILENT_S)
        _give_way(scene, new)


def namesake(scene: Scene) -> None:
    """Another machine starts under the holder's name while that still renews."""
    new = scene.site.new_machine(scene.step.holder)
    with scene.fault():
        persist(scene.holder.node.delete_node)
        new.power_on()
    scene.wait(TTL_S)
    _give_way(scene, new)


def _failover_and_return(scene: Scene) -> None:
    """The holder boots only afterwards, because that would free its disks too."""
    scene.failover()
    scene.holder.power_on()
    scene.holder.taint(tainted=False)


def _give_way(scene: Scene, new: Machine) -> None:
    """Switch the holder off for good. It has no Node that could be tainted, so an administrator confirms that."""
    old = scene.holder.boot
    scene.power_off(scene.holder)
    scene.site.machines[old.node] = new
    limit = pace.Limit(DUE_S)
    while (ran := scene.rival.node.enforcer("fence", "confirm", old.node, "--boot-id", old.boot_id)).code:
        if limit.over():
            raise Broken(f"overdue: the fencing of {old} cannot be confirmed: {ran.text}")
        scene.wait(1)
    scene.failover()


EVENTS: dict[str, Callable[[Scene], None]] = {
    "move": move,
    "daemon-restart": partial(restart, program="daemon"),
    "keeper-restart": partial(restart, program="keeper"),
    "freeze": freeze,
    "reboot": reboot,
    "taint-in-fault": taint_in_fault,
    "loss-in-fault": loss_in_fault,
    "brief-taint": brief_taint,
    "early-taint": early_taint,
    "outlived-taint": outlived_taint,
    "node-deleted": node_deleted,
    "replacement-tainted": replacement_tainted,
    "namesake": namesake,
}
