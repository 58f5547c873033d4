# SPDX-License-Identifier: GPL-2.0-or-later
"""The moves of which the faults are made, and what must hold after each. They raise NotLive and TooLate."""

from __future__ import annotations

import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

from tools.chaos import faults
from tools.chaos.reserve.judge import ROSTERS, SESSIONS
from tools.chaos.reserve.machines import ReservedChaosSan
from tools.chaos.reserve.plan import Step
from tools.chaos.san.runner import PERIOD_MS, RENEW_S, NotLive
from tools.chaos.uses import STAMP
from tools.chaos.watch import Watch
from tools.lab import pace
from tools.lab.machines.vm import Node, Spawned
from tools.lab.san.stacks import Stack

LIMIT_S = 40  # for whatever must happen by itself; the bench measures how long a takeover takes
_ALARMS = """grep -c '"kind": *"alarm"' /var/log/enforcer/audit.jsonl"""


def name_of(node: Node) -> str:
    """Its name in the store."""
    return node.name.replace("node", "node-")


@dataclass(slots=True)
class Tally:
    """What the steps of a run leave for its verdict."""

    boots: dict[str, list[float]]  # by node: when each boot began, by the host's clock
    events: Counter[str] = field(default_factory=Counter)
    takeovers_s: list[float] = field(default_factory=list)
    returns: list[tuple[str, float]] = field(default_factory=list)  # a node gets its link or a daemon, and when
    synced: dict[str, str] = field(default_factory=dict)  # by mount point: the last word that was synced there


@dataclass(frozen=True, slots=True)
class Use:
    """A mounted stack, and the process that writes to it."""

    node: Node
    stack: Stack
    writer: Spawned


class Scene:
    """One step, and the machines that it is done to."""

    def __init__(self, san: ReservedChaosSan, watch: Watch, tally: Tally, step: Step) -> None:
        assert san.lab.etcd is not None
        self.san, self.step, self.tally, self._watch, self._etcd = san, step, tally, watch, san.lab.etcd
        self.node, self.rival = san.nodes[step.node - 1], san.nodes[2 - step.node]
        self.stack = san.stacks[step.stack]
        self.volume = self.stack.volume
        self.uses: list[Use] = []
        self.deposed: list[Node] = []  # by the fault
        self._began_s = time.time()

    # -- uses

    def begin(self) -> None:
        """Have the node write to the stack, and one of the two to the volume beside it."""
        self.use(self.node, self.stack)
        if side := self.san.sides.get(self.stack):
            self.use(self.rival if self.step.rival_beside else self.node, side)
        self.wait_for_guarantee("reservation")

    def use(self, node: Node, stack: Stack, *, mounted: bool = False) -> None:
        """Mount, check what was synced last, sync a new word, and go on writing."""
        if not mounted:
            self.mount(node, stack)
        word, file = f"{node.name} at {time.time():.3f}", f"{stack.place}/synced"
        writer = node.spawn(
            f'echo "found: $(cat {file})"; echo {word} >{file} && sync {file} {stack.place}'
            f" && exec {STAMP} {stack.place}/f {node.name} 0 {PERIOD_MS} 0"
        )
        self.uses.append(Use(node, stack, writer))
        pace.until(LIMIT_S, lambda: "open\n" in writer.output(), lambda: f"{node.name} cannot write: {writer.output()}")
        if stack.place in self.tally.synced and f"found: {self.tally.synced[stack.place]}\n" not in writer.output():
            raise NotLive(f"SYNCED DATA IS LOST on {stack}: not {self.tally.synced[stack.place]}: {writer.output()}")
        self.tally.synced[stack.place] = word

    def mount(self, node: Node, stack: Stack) -> None:
        limit = pace.Limit(LIMIT_S)
        while not (done := node.run(stack.mount, 120)).ok:
            if limit.over():
                raise NotLive(f"{node.name} cannot mount {stack} within {LIMIT_S} s: {done.err}")
            time.sleep(0.5)

    def refused(self, node: Node, why: str) -> None:
        """Check that a mount fails. If the other node has lost its session unplanned, it may succeed."""
        if not node.run(self.stack.mount, 120).ok:
            self.tally.events["refusals"] += 1
        elif node is self.rival and self.node.alive and self._lapsed(self.node):
            node.run(self.stack.umount, check=True)
        else:
            raise NotLive(f"{node.name} has mounted {self.stack}, although {why}")

    def end(self, node: Node, *, deposed: bool = False, stack: Stack | None = None) -> None:
        """End a node's uses, or one. Their writes must have failed if it is deposed, and else none may have."""
        for use in [use for use in self.uses if use.node is node and stack in (None, use.stack)]:
            if not deposed:
                node.run(f"kill {use.writer.pid}")
            status = use.writer.wait(LIMIT_S)
            if status is None:
                raise NotLive(f"the writer of {node.name} on {use.stack} does not {'fail' if deposed else 'end'}")
            if status and not deposed:
                if not self._evicted(node):
                    raise NotLive(f"a write of {node.name} to {use.stack} has failed: {use.writer.output()}")
                self.tally.events["deposed after an unplanned loss of the session"] += 1
            node.run(use.stack.umount, 120, check=True)
            self.uses.remove(use)

    def close(self) -> None:
        """End all uses. Then leases, members and the reservation must go by themselves."""
        for node in self.san.nodes:
            self.end(node)
        self.san.wait_unleased(self.volume, LIMIT_S)
        pace.until(LIMIT_S, lambda: not self.san.roster(self.volume), "members stay in the roster")
        pace.until(
            LIMIT_S, lambda: self.san.reserved(self.rival, self.volume).type is None, "the reservation stays", every_s=1
        )

    # -- faults

    def inflict(self, fault: str) -> None:
        faults.ACTS[fault][0](faults.Scene(self.san, self.node, self._etcd))

    def lift(self, fault: str) -> None:
        faults.ACTS[fault][1](faults.Scene(self.san, self.node, self._etcd))

    def returns(self, node: Node) -> None:
        """Note for the second judge that a node has seen nothing until now."""
        self.tally.returns.append((name_of(node), time.time()))

    def recover(self) -> None:
        """Wait until sessions and paths are back. Nobody types anything for that.

        A path that returns to a deposed node stays out of the map until that node's uses have ended.
        """

        def recover(node: Node) -> None:
            self.san.ready(node)
            pace.until(90, lambda: self._renews(node), f"{node.name} gets no session")
            barred = node in self.deposed and any(use.node is node for use in self.uses)
            self.san.wait_for_paths(node, but=self.volume if barred else None)

        with ThreadPoolExecutor() as pool:
            list(pool.map(recover, [node for node in self.san.nodes if node.alive]))

    def confirm(self) -> None:
        said = self.san.ask(self.rival, "fence-confirm", node=name_of(self.node), boot_id=self.node.boot_id)
        if not said or "error" in said:
            raise NotLive(f"fence confirm: {said}")
        self.tally.events["confirmed fencings"] += 1

    # -- what the store, the array and the audit logs say

    def wait_silent(self, node: Node | None = None) -> None:
        name = name_of(node or self.node)
        pace.until(LIMIT_S, lambda: not self._etcd.records(SESSIONS + name), f"the session of {name} does not end")

    def wait_for_session(self, node: Node) -> None:
        pace.until(LIMIT_S, lambda: self._etcd.records(SESSIONS + name_of(node)), f"{node.name} gets no session")

    def member(self, node: Node) -> dict[str, Any]:
        return next((each for each in self.san.roster(self.volume) if each["node"] == name_of(node)), {})

    def leases(self, node: Node) -> list[Any]:
        return [each.value for key, each in self.san.leases_on(self.volume).items() if key.endswith(name_of(node))]

    def wait_for_guarantee(self, wanted: str) -> None:
        def found() -> set[str]:
            return {lease["guarantee"] for lease in self.leases(self.node)}

        pace.until(LIMIT_S, lambda: found() == {wanted}, lambda: f"the guarantee is {found()}, not {wanted}")

    def only_keys_of_users(self) -> None:
        """Check that a reservation stands, and that only the nodes that may write have a key."""
        writers = [use.node for use in self.uses if use.node not in self.deposed]
        found = self.san.reserved(writers[0], self.volume)
        entitled = {int(self.member(node).get("key", "0"), 16) for node in writers}
        if (found.type is None or set(found.keys) != entitled) and not any(map(self._evicted, self.san.nodes)):
            raise NotLive(f"the array has {found}, and the keys of the writers are {entitled}")

    def alarms(self, node: Node) -> int:
        return int(node.run(_ALARMS).out)

    def wait_for_alarm(self, node: Node, before: int) -> None:
        pace.until(LIMIT_S, lambda: self.alarms(node) > before, f"{node.name} raises no alarm", every_s=1)
        self.tally.events["alarms"] += 1

    def _renews(self, node: Node) -> bool:
        return (self.san.ask(node, "status").get("keeper", {}).get("deadline_in_s") or 0) > RENEW_S

    def _lapsed(self, node: Node) -> bool:
        """Tell whether a node has lost its session in this step. On a busy host, that may happen without a fault."""
        self._watch.catch_up()
        key = SESSIONS + name_of(node)
        return any(c.key == key and c.value is None and c.heard_s > self._began_s for c in self._watch.changes())

    def _evicted(self, node: Node) -> bool:
        """Tell whether a node has lost its session, and then the LUN, although no fault aimed at that."""
        return node not in self.deposed and self._lapsed(node) and self._barred(node)

    def _barred(self, node: Node) -> bool:
        rosters = (c.value for c in self._watch.changes() if c.heard_s > self._began_s and c.key.startswith(ROSTERS))
        members = (member for roster in rosters if roster for member in roster["members"])
        return any(each["node"] == name_of(node) and each["role"] == "barred" for each in members)
