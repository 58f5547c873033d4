# SPDX-License-Identifier: GPL-2.0-or-later
"""Does the steps of a plan to the SAN, and checks after each that the volume can move."""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from tools.chaos import faults as second_faults
from tools.chaos.san.faults import ACTS, Scene
from tools.chaos.san.machines import ChaosSan
from tools.chaos.san.plan import NONE, POWER_OFF, Step
from tools.chaos.uses import STAMP
from tools.lab import pace
from tools.lab.machines.vm import Node, Spawned
from tools.lab.san.initiator import Initiator
from tools.lab.san.stacks import Stack
from tools.lab.uses import ways

HURT_S = 2.0  # both faults last so long at least
PERIOD_MS = 300
RENEW_S = 2.0
# As under systemd, only after the last thread has ended. If one hangs in a disk, the keeper must start the daemon.
_RESTART = """
while grep -qs '^State:.[^Z]' /proc/{killed}/task/*/status; do sleep 2; done
pgrep -f '[e]nforcer.daemon.main' || exec /bin/bash /run/start-enforcerd
"""


class NotLive(Exception):
    """Paths and sessions are back, and a LUN cannot be used."""


class Runner:
    """Its methods raise NotLive, TooLate, CommandFailed and LostVM."""

    def __init__(self, san: ChaosSan) -> None:
        assert san.lab.etcd is not None
        self._san, self._etcd = san, san.lab.etcd
        self._stamp = ways.build(san.lab.workdir, "stamp")
        self.boots = {node.name: [0.0] for node in san.nodes}  # when each boot began, by the host's clock
        self.rivals = Counter[str]()
        self.waits_s: list[float] = []  # of each check of liveness
        self.problems: list[str] = []  # after which the run can go on
        for node in san.nodes:
            ways.bring(node, self._stamp)

    def do(self, step: Step) -> None:
        scene, stack = Scene(self._san, step), self._san.stacks[step.stack]
        node, rival, boot_id = scene.node, scene.rival, scene.node.boot_id
        writer = self._begin(node, stack)
        outer, inner = ACTS[step.fault](scene), self._second(scene)
        with inner if step.second_outlasts else outer:
            if step.umounts and not step.second_outlasts:
                _end(node)
            with outer if step.second_outlasts else inner:
                if step.umounts and step.second_outlasts:
                    _end(node)
                attempt = rival.spawn(_use(stack, rival, 3))
                time.sleep(HURT_S)
        self._recover()
        if node.alive:
            _end(node)
            _ended(writer, f"{node.name} cannot unmount {stack}")
        else:
            said = self._san.ask(rival, "fence-confirm", node=f"node-{step.node}", boot_id=boot_id, force=True)
            if not said or "error" in said:
                raise NotLive(f"fence confirm: {said}")
        self._can(rival, _use(stack, rival, 1), str(stack), after=attempt)
        if not node.alive:
            self.boots[node.name].append(time.time())
            self._san.boot(node)
            ways.bring(node, self._stamp)
        self._check_daemons(f"step {step.number}")

    def everything_moves(self) -> None:
        """Check that each node can use each volume."""
        for node in self._san.nodes:
            for stack in self._san.stacks:
                self._can(node, _use(stack, node, 1), str(stack))
            for spare, _ in self._san.spares.values():
                self._can(node, f"{STAMP} {Initiator.device(spare)} {node.name} 0 0 1", spare.name)
        self._check_daemons("the use of all volumes")

    def _check_daemons(self, when: str) -> None:
        """The keeper replaces a daemon that hangs. That must not be how a LUN became usable."""
        self._san.restarts.check(self._san.nodes, when)

    def _begin(self, node: Node, stack: Stack) -> Spawned:
        self._can(node, stack.mount, str(stack))
        writer = node.spawn(_write(stack, node, 0))
        pace.until(30, lambda: "open" in writer.output(), lambda: f"{node.name} does not write: {writer.output()}")
        return writer

    def _can(self, node: Node, command: str, what: str, after: Spawned | None = None) -> None:
        """The command must work within one ``ttl``. Time in which the machines had no CPU does not count.

        ``after``: the node's attempt from the time of the faults, which must end within the same time.
        """
        limit, began_s = pace.Limit(self._san.ttl_s), time.monotonic()
        if after is not None:
            self.rivals["refused" if _ended(after, f"{node.name} hangs in {what}") else "granted"] += 1
        while not (done := node.run(command, 120)).ok:
            if limit.over():
                reasons = [r["reason"] for r in self._san.records(node) if r.get("effect") == "refuse"][-1:]
                raise NotLive(f"{node.name} cannot use {what} within {self._san.ttl_s} s: {done}; {reasons}")
            time.sleep(0.3)
        self.waits_s.append(time.monotonic() - began_s)
        if limit.over():
            self.problems.append(f"{node.name} could use {what} only after {self.waits_s[-1]:.0f} s")

    @contextlib.contextmanager
    def _second(self, scene: Scene) -> Iterator[None]:
        """A fault of a daemon or of the store. A daemon that was killed is back before this ends."""
        name = scene.step.second
        if name == NONE:
            yield
            return
        inflict, lift = second_faults.ACTS[name]
        theirs = second_faults.Scene(self._san, scene.node, self._etcd)
        killed = _daemon(scene.node) if name == "kill-enforcerd" else 0
        inflict(theirs)
        yield
        if killed:
            scene.node.spawn(_RESTART.format(killed=killed))
            self._san.ready(scene.node)
            time.sleep(HURT_S)
        elif name != POWER_OFF:
            lift(theirs)

    def _recover(self) -> None:
        """Wait until paths and sessions are back. Nobody types anything for that."""

        def recover(node: Node) -> None:
            self._san.ready(node)
            pace.until(90, lambda: self._has_session(node), f"{node.name} gets no session")
            self._san.wait_for_paths(node)

        with ThreadPoolExecutor() as pool:
            list(pool.map(recover, [node for node in self._san.nodes if node.alive]))

    def _has_session(self, node: Node) -> bool:
        return (self._san.ask(node, "status").get("keeper", {}).get("deadline_in_s") or 0) > RENEW_S


def _daemon(node: Node) -> int:
    return int(node.run("cat /run/enforcer/enforcerd.lock", check=True).out)


def _write(stack: Stack, node: Node, count: int) -> str:
    """The command that writes so many stamps, or until ``_end``, and unmounts. It ends as the writer has."""
    stamp = f"{STAMP} {stack.place}/f {node.name} 0 {PERIOD_MS if count != 1 else 0} {count}"
    noted = "echo $! >/run/writer; " if not count else ""
    return f"{{ {stamp} & {noted}wait $!; rc=$?; {stack.umount} || exit; exit $rc; }}"


def _use(stack: Stack, node: Node, count: int) -> str:
    return f"{stack.mount} && {_write(stack, node, count)}"


def _end(node: Node) -> None:
    node.run("kill $(cat /run/writer) && rm /run/writer")


def _ended(spawned: Spawned, otherwise: str) -> int:
    status = spawned.wait(90)
    if status is None:
        raise NotLive(f"{otherwise}: {spawned.output()}")
    return status
