# SPDX-License-Identifier: GPL-2.0-or-later
"""The faults of a run with reservations. Each is a whole step, up to the uses that ``Scene.close`` ends.

Only ``lost-abort`` and ``forgets-and-dies`` confirm a fencing. Nothing else repairs anything.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

from tools.chaos.reserve.scene import LIMIT_S, Scene
from tools.chaos.san.machines import PORTALS
from tools.chaos.san.runner import NotLive
from tools.lab import pace
from tools.lab.machines.vm import Node, Spawned
from tools.lab.san.fabric import ISCSI, PASSIVE, Access
from tools.lab.uses import ways

BOTH_WRITE_S = 1.0  # a deposed node that goes on has so long to write beside its successor
# An eviction has reached the array by then, and a grant that does not wait for it has been made.
HELD_S = 2.0
TRANSITION_S = 3.0
_BUSY = 8  # processes
_RESET_NVME = "for each in /sys/class/nvme/*; do echo 1 >$each/reset_controller & done; wait"


def _portals(scene: Scene, *portals: int, on: bool) -> None:
    for portal in portals:
        scene.san.array.portal(scene.volume.transport, portal, on=on, nodes=(scene.step.node,))


def _lose_a_path(scene: Scene) -> None:
    _portals(scene, scene.step.portal, on=False)
    initiator, left = scene.san.initiators[scene.node], [each for each in PORTALS if each != scene.step.portal]
    pace.until(LIMIT_S, lambda: initiator.portals(scene.volume) == left, "a dead path is not noticed", every_s=0.5)


def _restart_daemon(scene: Scene, node: Node) -> None:
    scene.san.stop_daemon(node, "KILL")
    scene.returns(node)
    scene.san.ready(node, daemon=scene.san.start_daemon(node))


def _boot(scene: Scene) -> None:
    scene.uses = [use for use in scene.uses if use.node is not scene.node]
    scene.tally.boots[scene.node.name].append(time.time())
    scene.san.boot(scene.node)
    ways.bring(scene.node, ways.build(scene.san.lab.workdir, "stamp"))


def _move(scene: Scene, giver: Node, taker: Node) -> None:
    """The filesystem goes to the other node in order."""
    scene.end(giver, stack=scene.stack)
    scene.use(taker, scene.stack)


# -- takeovers


def _silence(scene: Scene, fault: str) -> None:
    scene.deposed.append(scene.node)
    scene.inflict(fault)


def _evict_in_background(scene: Scene, command: str) -> Spawned:
    """Have the rival run a command that needs the lease, and return when it has barred the node."""
    scene.wait_silent()
    pace.until(
        LIMIT_S,
        lambda: any(lease["liveness"] == "preemptible" for lease in scene.san.leases(scene.rival)),
        "the rival does not find the node preemptible",
    )
    attempt = scene.rival.spawn(command)

    def barred() -> bool:
        return scene.member(scene.node).get("role") in ("barred", "evicted")

    pace.until(LIMIT_S, barred, lambda: f"the rival bars nobody: {attempt.output()}", every_s=0.02)
    return attempt


def _succeeds(attempt: Spawned) -> bool:
    if (status := attempt.wait(LIMIT_S)) is None:
        raise NotLive("the rival's command hangs")
    return status == 0


def _take_over(scene: Scene) -> None:
    began_s = time.monotonic()
    if scene.step.waits:
        scene.mount(scene.rival, scene.stack)
    else:
        scene.wait_silent()
    scene.use(scene.rival, scene.stack, mounted=scene.step.waits)
    scene.tally.takeovers_s.append(time.monotonic() - began_s)


def _go_on(scene: Scene, alarms: int, lift: Callable[[], None]) -> None:
    """The deposed node comes back with its filesystems mounted. ``alarms``: how many it had raised before."""
    scene.only_keys_of_users()
    if scene.step.rival_leaves:
        scene.end(scene.rival)
        pace.until(LIMIT_S, lambda: not scene.leases(scene.rival), "the rival keeps its leases")
        if scene.san.reserved(scene.rival, scene.volume).type is None:
            raise NotLive("the reservation has gone while the deposed node can still write")
    lift()
    time.sleep(BOTH_WRITE_S)
    scene.wait_for_alarm(scene.node, alarms)
    scene.recover()
    scene.end(scene.node, deposed=True)
    scene.recover()
    _move(scene, scene.rival, scene.node)


def _depose(scene: Scene, fault: str, mend: Callable[[], None] = lambda: None) -> None:
    """Silence the writing node, take over, and let it go on. ``mend`` brings its paths back."""

    def lift() -> None:
        mend()
        scene.lift(fault)
        if scene.step.waits:
            scene.san.let_callers_wait(False)

    if scene.step.waits:
        scene.san.let_callers_wait()
    alarms = scene.alarms(scene.node)
    _silence(scene, fault)
    _take_over(scene)
    _go_on(scene, alarms, lift)


def _deposed(fault: str, scene: Scene) -> None:
    scene.begin()
    _depose(scene, fault)


def _power_off(scene: Scene) -> None:
    scene.begin()
    _silence(scene, "power-off")
    _take_over(scene)
    scene.only_keys_of_users()
    _boot(scene)
    _move(scene, scene.rival, scene.node)


def _queued_writes(scene: Scene) -> None:
    """The node loses the array and the store. Its writes wait in its own queues until the paths return."""
    scene.begin()
    _portals(scene, *PORTALS, on=False)
    _depose(scene, "cut-link", lambda: _portals(scene, *PORTALS, on=True))


def _kill_evictor(scene: Scene) -> None:
    scene.begin()
    alarms = scene.alarms(scene.node)
    _silence(scene, "cut-link")
    attempt = _evict_in_background(scene, scene.stack.mount)
    _restart_daemon(scene, scene.rival)
    scene.use(scene.rival, scene.stack, mounted=_succeeds(attempt))
    _go_on(scene, alarms, lambda: scene.lift("cut-link"))


def _evict_over_a_held_write(scene: Scene) -> Spawned:
    """Keep a write of the node inside the array, and check that the rival gets no lease meanwhile."""
    array = scene.san.array
    array.hold(scene.volume)
    time.sleep(1.0)  # the writer has sent its next block by then
    _silence(scene, "cut-link")
    # A mount would read the superblock first, and the array holds reads too.
    attempt = _evict_in_background(scene, f"true 9<>{scene.stack.device}")
    time.sleep(HELD_S)
    if scene.leases(scene.rival):
        raise NotLive("the rival has a lease while a write of the old holder is inside the array")
    return attempt


def _held_write(scene: Scene) -> None:
    scene.begin()
    alarms = scene.alarms(scene.node)
    attempt = _evict_over_a_held_write(scene)
    scene.san.array.let_go(scene.volume)
    _succeeds(attempt)  # it may have met its deadline
    scene.use(scene.rival, scene.stack)
    _go_on(scene, alarms, lambda: scene.lift("cut-link"))


def _only_with_a_confirmation(scene: Scene, why: str) -> None:
    scene.refused(scene.rival, why)
    scene.confirm()
    scene.use(scene.rival, scene.stack)
    _boot(scene)
    _move(scene, scene.rival, scene.node)


def _lost_abort(scene: Scene) -> None:
    """The rival's controllers are reset while its abort waits for the held write.

    The node is switched off only after that: nvmet 6.18 may crash if a controller ends while an abort waits for it.
    """
    scene.san.array.enable_anew(scene.volume)
    scene.begin()
    attempt = _evict_over_a_held_write(scene)
    scene.rival.run(_RESET_NVME, 120)
    scene.san.array.let_go(scene.volume)
    if _succeeds(attempt):
        raise NotLive("the rival was permitted, although its abort had no answer")
    scene.inflict("power-off")
    scene.recover()
    _only_with_a_confirmation(scene, "its abort had no answer")


# -- paths


def _leave_a_key_behind(scene: Scene) -> None:
    """The node gives the LUN up while a path is dead, so that path stays registered."""
    scene.begin()
    _lose_a_path(scene)
    scene.end(scene.node)
    pace.until(LIMIT_S, lambda: not scene.leases(scene.node), "a dead path keeps the lease")


def _old_key(scene: Scene) -> None:
    _leave_a_key_behind(scene)
    scene.use(scene.rival, scene.stack)
    _portals(scene, scene.step.portal, on=True)
    scene.recover()
    scene.refused(scene.node, "the rival has it mounted")
    scene.only_keys_of_users()


def _old_key_deposed(scene: Scene) -> None:
    """The node takes the LUN again with a new key. The dead path returns after that key was preempted."""
    _leave_a_key_behind(scene)
    scene.use(scene.node, scene.stack)
    _depose(scene, "cut-link", lambda: _portals(scene, scene.step.portal, on=True))


def _paths_are_admitted(scene: Scene) -> None:
    """Wait for all paths. A path of iSCSI that is in the map without a key would fail the next write that takes it."""
    scene.recover()
    scene.only_keys_of_users()
    key = int(scene.member(scene.node).get("key", "0"), 16)
    if scene.volume.transport == ISCSI and scene.san.reserved(scene.node, scene.volume).keys.count(key) < len(PORTALS):
        raise NotLive(f"a path of {scene.node.name} is in its map without a key")


def _dead_at_grant(scene: Scene) -> None:
    _lose_a_path(scene)
    scene.begin()
    _portals(scene, scene.step.portal, on=True)
    _paths_are_admitted(scene)


def _new_login(scene: Scene) -> None:
    scene.begin()
    initiator = scene.san.initiators[scene.node]
    initiator.logout(scene.volume.transport, scene.step.portal)
    initiator.login(scene.volume.transport, scene.step.portal)
    _paths_are_admitted(scene)


# -- faults that must not cost the node its LUN


def _hand_over(scene: Scene) -> None:
    scene.begin()
    scene.refused(scene.rival, "the holder is healthy")
    _move(scene, scene.node, scene.rival)
    scene.only_keys_of_users()


def _kill_enforcerd(scene: Scene) -> None:
    scene.begin()
    _restart_daemon(scene, scene.node)
    scene.refused(scene.rival, "the holder has only restarted its daemon")
    scene.wait_for_guarantee("reservation")
    scene.only_keys_of_users()


def _store_away(scene: Scene) -> None:
    """The node loses its session, and nobody wants its LUN."""
    scene.begin()
    scene.inflict("cut-link")
    scene.wait_silent()
    scene.lift("cut-link")
    scene.recover()
    scene.only_keys_of_users()


def _uneven_return(scene: Scene) -> None:
    """Both nodes lose their sessions. The rival is back first, and asks for the LUN until the node is back too."""
    scene.begin()
    for node in scene.san.nodes:
        node.link(False)
    scene.wait_silent()
    scene.wait_silent(scene.rival)
    scene.rival.link(True)
    scene.returns(scene.rival)
    scene.wait_for_session(scene.rival)
    asking = scene.rival.spawn(f"until [ -e /run/enough ] || {{ {scene.stack.mount}; }}; do sleep 0.3; done")
    time.sleep(scene.san.ttl_s / 2)
    scene.node.link(True)
    scene.recover()
    scene.rival.run("touch /run/enough", check=True)
    _succeeds(asking)
    scene.rival.run("rm /run/enough", check=True)
    scene.refused(scene.rival, "the holder was only slower to return")
    scene.only_keys_of_users()


def _busy_holder(scene: Scene) -> None:
    """The node computes for longer than a session lasts, and the rival asks all the time."""
    scene.begin()
    busy = scene.node.spawn(f"for _ in $(seq {_BUSY}); do timeout {2 * scene.san.ttl_s} yes >/dev/null & done; wait")
    while busy.wait(0.5) is None:
        if scene.rival.run(scene.stack.mount, 120).ok:
            raise NotLive("the rival has taken the LUN of a holder that was only busy")
    scene.only_keys_of_users()


def _path_loses_key(scene: Scene) -> None:
    """The array maps the LUN anew on a portal that is down."""
    scene.begin()
    alarms, array = scene.alarms(scene.node), scene.san.array
    portal = array.spare_portal(scene.volume)
    _portals(scene, portal, on=False)
    table = f"dmsetup deps {scene.san.initiators[scene.node].device(scene.volume)}"
    pace.until(LIMIT_S, lambda: scene.node.run(table).out.startswith(f"{len(PORTALS) - 1} dep"), "a dead path stays")
    array.map(scene.volume, scene.step.stack + 1, portals=(portal,))
    _portals(scene, portal, on=True)
    scene.wait_for_alarm(scene.node, alarms)
    _paths_are_admitted(scene)


# -- the array


def _array_restores(scene: Scene) -> None:
    scene.begin()
    scene.san.array.forget_reservations(scene.volume, restore=True)
    _writes_on(scene)
    scene.recover()
    scene.only_keys_of_users()
    scene.wait_for_guarantee("reservation")


def _writes_on(scene: Scene) -> None:
    mark = scene.san.array.mark()
    pace.until(LIMIT_S, lambda: scene.san.array.writes(scene.volume, scene.node, since=mark), "no write", every_s=1)


def _controller_switch(scene: Scene) -> None:
    """The controllers take turns, and the other one is left in each state. The filesystem moves in the last switch."""
    scene.begin()
    array, to = scene.san.array, scene.step.portal
    for other in PASSIVE:
        array.switch(to, other, TRANSITION_S)
        _writes_on(scene)
        scene.refused(scene.rival, "the holder is healthy")
        to = 3 - to
    scene.wait_for_guarantee("reservation")
    with _beside_a_switch(scene, to):
        _move(scene, scene.node, scene.rival)
    array.controllers(Access.OPTIMIZED, Access.OPTIMIZED)
    _move(scene, scene.rival, scene.node)
    _paths_are_admitted(scene)


def _switch_in_takeover(scene: Scene) -> None:
    """The rival begins to evict during a transition, and the deposed node goes on after both controllers are back."""
    scene.begin()
    alarms = scene.alarms(scene.node)
    _silence(scene, "cut-link")
    scene.wait_silent()
    with _beside_a_switch(scene, scene.step.portal):
        scene.use(scene.rival, scene.stack)
    scene.san.array.controllers(Access.OPTIMIZED, Access.OPTIMIZED)
    _go_on(scene, alarms, lambda: scene.lift("cut-link"))


@contextmanager
def _beside_a_switch(scene: Scene, to: int) -> Iterator[None]:
    """Begin the block during a transition, which ends by itself. The step decides the other controller's state."""
    array = scene.san.array
    array.controllers(Access.TRANSITIONING, Access.TRANSITIONING)
    with ThreadPoolExecutor() as pool:
        switch = pool.submit(array.switch, to, PASSIVE[scene.step.number % len(PASSIVE)], TRANSITION_S)
        yield
        switch.result()


def _forget(scene: Scene) -> None:
    scene.begin()
    alarms = scene.alarms(scene.node)
    scene.san.array.forget_reservations(scene.volume)
    scene.wait_for_alarm(scene.node, alarms)
    scene.wait_for_guarantee("none")
    scene.recover()


def _array_forgets(scene: Scene) -> None:
    _forget(scene)
    scene.refused(scene.rival, "the holder is healthy")


def _forgets_and_dies(scene: Scene) -> None:
    _forget(scene)
    _silence(scene, "power-off")
    scene.wait_silent()
    _only_with_a_confirmation(scene, "the lease has no guarantee")


ACTS: dict[str, Callable[[Scene], None]] = {
    **{fault: partial(_deposed, fault) for fault in ("pause-node", "cut-link", "stop-keeper")},
    "power-off": _power_off,
    "queued-writes": _queued_writes,
    "held-write": _held_write,
    "lost-abort": _lost_abort,
    "kill-evictor": _kill_evictor,
    "old-key": _old_key,
    "old-key-deposed": _old_key_deposed,
    "dead-at-grant": _dead_at_grant,
    "new-login": _new_login,
    "kill-enforcerd": _kill_enforcerd,
    "store-away": _store_away,
    "uneven-return": _uneven_return,
    "busy-holder": _busy_holder,
    "path-loses-key": _path_loses_key,
    "hand-over": _hand_over,
    "controller-switch": _controller_switch,
    "switch-in-takeover": _switch_in_takeover,
    "array-restores": _array_restores,
    "array-forgets": _array_forgets,
    "forgets-and-dies": _forgets_and_dies,
}
