# SPDX-License-Identifier: GPL-2.0-or-later
"""The faults of the SAN. Each is a context manager: it strikes, and at its end the storage is as it was.

Nothing here repairs the product or multipathd. Only a re-mapped LUN gets the rescan that its refusal names.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

from tools.chaos.san.machines import PORTALS, SPARE, ChaosSan
from tools.chaos.san.plan import Step
from tools.chaos.uses import STAMP
from tools.lab.machines.vm import Node
from tools.lab.san.array import Volume
from tools.lab.san.fabric import ISCSI
from tools.lab.san.initiator import Initiator

NOTICED_S = 7.0  # a node has found out by then that a portal is silent


@dataclass(frozen=True, slots=True)
class Scene:
    """One step, and the machines that it is done to."""

    san: ChaosSan
    step: Step

    @property
    def node(self) -> Node:
        return self.san.nodes[self.step.node - 1]

    @property
    def rival(self) -> Node:
        return self.san.nodes[2 - self.step.node]

    @property
    def initiator(self) -> Initiator:
        return self.san.initiators[self.node]

    @property
    def volume(self) -> Volume:
        return self.san.stacks[self.step.stack].volume

    def running(self) -> list[Node]:
        return [node for node in self.san.nodes if node.alive]


@contextmanager
def _portals_off(scene: Scene, portals: tuple[int, ...]) -> Iterator[None]:
    nodes = (1, 2) if scene.step.number % 3 == 0 else (scene.step.node,)
    for portal in portals:
        scene.san.array.portal(scene.volume.transport, portal, on=False, nodes=nodes)
    time.sleep(NOTICED_S)
    yield
    for portal in portals:
        scene.san.array.portal(scene.volume.transport, portal, on=True)


@contextmanager
def _logged_out(scene: Scene, portals: tuple[int, ...] = PORTALS) -> Iterator[None]:
    scene.initiator.logout(scene.volume.transport, *portals)
    yield
    if scene.node.alive:
        scene.initiator.login(scene.volume.transport, *portals)


def _delete(disks: list[str]) -> str:
    return "".join(f"echo 1 >/sys/block/{disk.removeprefix('/dev/')}/device/delete; " for disk in disks)


def _scan(lun: int) -> str:
    return f"for host in /sys/class/iscsi_host/*; do echo '0 0 {lun}' >/sys/class/scsi_host/${{host##*/}}/scan; done"


@contextmanager
def _path_deleted(scene: Scene) -> Iterator[None]:
    """One path of the volume, or both. A path of NVMe goes only with its controller."""
    if scene.volume.transport != ISCSI:
        with _logged_out(scene, (scene.step.portal,)):
            yield
        return
    scene.node.run(_delete(scene.initiator.disks(scene.volume)[: scene.step.portal]), check=True)
    yield
    if scene.node.alive:
        scene.node.run(_scan(scene.step.stack + 1), check=True)


@contextmanager
def _multipathd_killed(scene: Scene) -> Iterator[None]:
    scene.node.run("kill -KILL $(cat /run/multipathd.pid)", check=True)
    yield
    if scene.node.alive:
        scene.initiator.start_multipathd()


@contextmanager
def _controllers_reset(scene: Scene) -> Iterator[None]:
    scene.node.spawn("for each in /sys/class/nvme/*; do echo 1 >$each/reset_controller & done; wait")
    yield


@contextmanager
def _array_off(scene: Scene) -> Iterator[None]:
    scene.san.array.power_off()
    yield
    scene.san.array.power_on()


@contextmanager
def _grown(scene: Scene) -> Iterator[None]:
    """The nodes learn of it as multipath(8) says. While the daemon is dead, the map cannot be resized."""
    volume = scene.volume
    scene.san.array.grow(volume, scene.san.array.mib(volume) + 1)
    for node in scene.running() if volume.transport == ISCSI else ():
        rescans = (
            f"echo 1 >/sys/block/{disk[5:]}/device/rescan; " for disk in scene.san.initiators[node].disks(volume)
        )
        node.run(f"{''.join(rescans)}multipathd resize map {Initiator.device(volume).rpartition('/')[2]}")
    yield


@contextmanager
def _remapped(scene: Scene) -> Iterator[None]:
    """The rival writes to its spare LUN, behind whose number the mounted volume is now. Then another spare gets it."""
    san, spares = scene.san, scene.san.spares[scene.volume.transport]
    old, new = spares
    stale = {node: san.initiators[node].disks(old) for node in san.nodes}
    san.array.map(scene.volume if old.transport == ISCSI else new, SPARE)
    for device in (Initiator.device(old), *stale[scene.rival][:1]):
        scene.rival.run(f"test -b {device} && {STAMP} {device} {scene.rival.name} 0 0 1")
    yield
    spares.reverse()
    if old.transport == ISCSI:
        san.array.map(new, SPARE)
        for node in scene.running():
            node.run(_delete(stale[node]) + _scan(SPARE), check=True)
    else:  # the first scan only removes a namespace whose identifiers have changed
        for node in scene.running():
            san.initiators[node].rescan(old.transport)


ACTS: dict[str, Callable[[Scene], AbstractContextManager[None]]] = {
    "portal-off": lambda scene: _portals_off(scene, (scene.step.portal,)),
    "all-portals-off": lambda scene: _portals_off(scene, PORTALS),
    "logout": _logged_out,
    "delete-path": _path_deleted,
    "restart-multipathd": _multipathd_killed,
    "reset-nvme": _controllers_reset,
    "grow": _grown,
    "remap": _remapped,
    "restart-array": _array_off,
}
