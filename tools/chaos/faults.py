# SPDX-License-Identifier: GPL-2.0-or-later
"""The hands of the faults: what is done to a node, its cable or the store, and how it is undone.

A row here needs one in ``plan.FAULTS``, which says when it may be used. What ends a boot has no undoing: the runner
boots the node.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node
from tools.lab.servers.etcd import EtcdServer

DAEMON = "$(cat /run/enforcer/enforcerd.lock)"
KEEPER = "$(pgrep -f '[e]nforcer.keeper.main')"


@dataclass
class Scene:
    """What a fault is done to."""

    cluster: Cluster
    node: Node
    etcd: EtcdServer
    leader: int = field(default=0)


def _signal(number: str, whom: str) -> Callable[[Scene], None]:
    def send(scene: Scene) -> None:
        scene.node.run(f"kill -{number} {whom}")

    return send


def _kill(program: str, whom: str) -> Callable[[Scene], None]:
    def kill(scene: Scene) -> None:
        scene.cluster.restarts.expect(scene.node, program)
        _signal("KILL", whom)(scene)

    return kill


def _stop_daemon(scene: Scene) -> None:
    scene.cluster.restarts.allow(scene.node, "enforcerd")
    _signal("STOP", DAEMON)(scene)


def _power_off(scene: Scene) -> None:
    scene.cluster.restarts.check([scene.node], "the step of its power-off")  # its notes end with its boot
    scene.node.power_off()


def _start_daemon(scene: Scene) -> None:
    scene.node.run("rm -f /run/enforcer/control.sock")
    scene.cluster.start_daemon(scene.node)


def _start_keeper(scene: Scene) -> None:
    scene.node.spawn("exec /bin/bash /run/start-keeper")


def _kill_leader(scene: Scene) -> None:
    scene.leader = scene.etcd.leader()
    scene.etcd.kill(scene.leader)


def _nothing(_scene: Scene) -> None:
    """It is mended by a boot."""


Act = Callable[[Scene], None]
ACTS: dict[str, tuple[Act, Act]] = {
    "kill-enforcerd": (_kill("enforcerd", DAEMON), _start_daemon),
    "stop-enforcerd": (_stop_daemon, _signal("CONT", DAEMON)),
    "kill-keeper": (_kill("keeper", KEEPER), _start_keeper),
    "stop-keeper": (_signal("STOP", KEEPER), _signal("CONT", KEEPER)),
    "kill-leader": (_kill_leader, lambda scene: scene.etcd.start()),
    "freeze-etcd": (lambda scene: scene.etcd.pause(), lambda scene: scene.etcd.resume()),
    "cut-link": (lambda scene: scene.node.link(False), lambda scene: scene.node.link(True)),
    "pause-node": (lambda scene: scene.node.pause(), lambda scene: scene.node.resume()),
    "power-off": (_power_off, _nothing),
}
