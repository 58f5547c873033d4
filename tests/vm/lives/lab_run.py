# SPDX-License-Identifier: GPL-2.0-or-later
"""One life on two nodes, with its three judgements. The holder types the commands, and the rival tries to get in."""

from __future__ import annotations

import re
import string
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from lab_differences import HELD_OPEN, KERNEL_OPEN, WITHOUT_STORE, Difference
from lab_life import Life, Step
from lab_shell import Shell

from tools.lab import pace
from tools.lab.cluster import Cluster, NotFree
from tools.lab.ends import GATE_DOWN
from tools.lab.machines.disk import SharedDisk
from tools.lab.machines.vm import Node, Result
from tools.lab.story import NotAsTold

_RAW_WRITES = "for disk in $DISKS; do dd if=/dev/zero of=$disk bs=4k count=1 oflag=direct || true; done"
_REPEATING_DRBDADM = f"""drbdadm() {{
    for _ in {{1..20}}; do
        said=$(command drbdadm "$@" 2>&1) && return
        [[ $said = *'{HELD_OPEN.says}'* ]] && sleep 0.5 || break
    done
    echo "$said"; return 1
}}
"""
_RULE = """[[rule]]
id    = "life"
on    = ["mount", "swap", "write-open", "dm-load", "loop"]
match = {{ device = ["{device}"] }}
"""


class StepFailed(NotAsTold):
    """A command of the life has failed. Only a run without the gate can tell whose fault that is."""

    def __init__(self, step: str, said: str) -> None:
        super().__init__(f"{step}: {said}")
        self.step = step


class SecondWriter(NotAsTold):
    """The rival got at a stack that the holder uses."""


class DataDamaged(NotAsTold):
    """The stack holds other data than was written. No busy machine excuses that."""


class Run:
    """Plays the parts of a life. A condition calls them in order, and lets things happen in between.

    ``device`` gives a node's name for a disk. Of a disk, only its log is used.
    """

    def __init__(
        self,
        cluster: Cluster,
        life: Life,
        disks: Sequence[SharedDisk],
        device: Callable[[Node, SharedDisk], str] = Node.device,
    ) -> None:
        self.cluster = cluster
        self.life = life
        self.holder, self.rival = cluster.nodes
        self.ungated: set[Node] = set()
        self._disks = dict(zip(string.ascii_uppercase, disks, strict=False))
        self._shell = Shell(life, {node: [device(node, disk) for disk in disks] for node in cluster.nodes})
        self._marks: dict[str, int] = {}  # by the letter of each disk in use: where that use begins in its log
        self._since_ns = {node: cluster.now_ns(node) for node in cluster.nodes}
        self._began = time.monotonic()
        if life.needs is not None:
            life.needs(cluster)
        self._on_both(self._furnish)

    def _furnish(self, node: Node) -> None:
        self._shell.furnish(node)
        if self.life.guarded:
            node.put("/run/policy.d/20-life.toml", _RULE.format(device=self.life.guarded))
            said = self.cluster.ask(node, "policy-reload")
            assert "generation" in said, said

    def gate_down(self, node: Node) -> None:
        node.run(GATE_DOWN, 120, check=True)
        self.ungated.add(node)

    def create(self) -> None:
        """Make the stack, and begin to use it."""
        self._type("create", self.life.create)
        self.begin()

    def begin(self) -> None:
        self._mark()
        self._type("begin", self.life.begin, undo=self.life.stop)
        self._use("begin")

    def begin_on_both(self) -> None:
        """Let both nodes begin at once. The one that gets the stack is the holder from now on."""
        self._mark()
        command = self._remedied("begin", self.life.begin, self._shell.on)
        done = self._on_both(lambda node: self._shell.run(node, command))
        winners = [node for node in done if done[node].ok]
        if len(winners) == 2:
            raise SecondWriter(f"both nodes have begun: {done}")
        if not winners:
            raise StepFailed("begin", f"neither node got the stack: {[self._told(*each) for each in done.items()]}")
        if winners != [self.holder]:
            self.swap()
        self._clear_away(self.rival, self.life.stop)
        self._use("begin")

    def swap(self) -> None:
        self.holder, self.rival = self.rival, self.holder

    def step(self, step: Step) -> None:
        on = step.on or self._shell.on
        self._type(step.name, step.command, new="".join(sorted(set(on) - set(self._shell.on))))
        self._judge_log()
        self._shell.on = on
        self._marks = {letter: self._marks.get(letter, self._disks[letter].mark()) for letter in on}
        self._use(step.name)

    def steps(self) -> None:
        for step in self.life.steps:
            self.step(step)

    def refused_without_store(self, step: Step) -> bool:
        """Say whether the list lets this step fail while the store is away. If so, show that it does."""
        difference = next((each for each in WITHOUT_STORE if each.covers(self.life.name, step.name)), None)
        if difference is not None:
            self._show(difference, step.name, self._remedied(step.name, step.command, step.on))
        return difference is not None

    def stop(self) -> None:
        self._judge_log()
        self._type("stop", self.life.stop)
        self._judge_log()
        self._marks = {}

    def end(self) -> None:
        self.stop()
        self.end_stopped()

    def end_stopped(self) -> None:
        """Check, begin again, stop and destroy. Then no lease may be left."""
        self._type("check", self.life.check)
        self.begin()
        self.stop()
        self._type("destroy", self.life.destroy)
        self.wait_free()

    def wait_free(self) -> None:
        """Wait until the store has no lease. Raises NotFree."""
        if self.ungated:
            return
        try:
            pace.until(30, lambda: not self.cluster.leases(self.holder), lambda: self.cluster.leases(self.holder))
        except pace.TooLate as late:
            raise NotFree(f"leases are left: {late}") from None

    def intrude(self) -> None:
        """Let the rival write to each disk of the stack, and begin the stack. Raises SecondWriter if it can."""
        if self.holder in self.ungated or not self.rival.alive:
            return
        began = self._shell.run(self.rival, self.life.begin)
        wrote = self._shell.run(self.rival, _RAW_WRITES)
        self.say(f"{self.rival.name} tries")
        self._judge_log()
        if began.ok:
            raise SecondWriter(f"{self.rival.name} has begun too: {began.out}")
        if began.timed_out or wrote.out.count("failed to open") != len(self._shell.on):
            raise NotAsTold(f"{self.rival.name} was not refused: {began} {wrote}")
        self._clear_away(self.rival, self.life.stop)

    def _use(self, after: str) -> None:
        self.write(after)
        self.intrude()

    def write(self, after: str) -> None:
        """Compare the data and add to it."""
        compare = f"intact {self.life.data}; " if self._shell.blocks else ""
        before = {letter: self._disks[letter].mark() for letter in self._marks}
        self._type(f"use after {after}", f"{compare}append {self.life.data}")
        self._shell.blocks += 1
        if not any(self._disks[letter].writes_of(self.holder, since=mark) for letter, mark in before.items()):
            raise NotAsTold("the storage's log has no write of the holder, so it cannot judge the rival")

    def _mark(self) -> None:
        self._marks = {letter: self._disks[letter].mark() for letter in self._shell.on}

    def _judge_log(self) -> None:
        for letter, mark in self._marks.items():
            if writes := self._disks[letter].writes_of(self.rival, since=mark):
                raise SecondWriter(f"{self.rival.name} wrote {len(writes)} times to ${letter}, first {writes[0]}")

    def _type(self, name: str, command: str, *, undo: str = "", new: str = "") -> None:
        """Run a command on the holder. ``new`` names the disks that it adds to a running stack. Raises StepFailed."""
        if not command:
            return
        if self.holder not in self.ungated and KERNEL_OPEN.covers(self.life.name, name):
            if self.life.name not in KERNEL_OPEN.racing:
                self._wait_unleased(new or self._shell.on)
                self._show(KERNEL_OPEN, name, command)
                self._clear_away(self.holder, undo)
            command = self._remedied(name, command, new or self._shell.on)
        done = self._run_on_holder(name, command)
        self.say(f"{self.holder.name}: {name}")
        if not done.ok:
            raise StepFailed(name, self._told(self.holder, done))

    def _run_on_holder(self, name: str, command: str) -> Result:
        """Raises DataDamaged."""
        if self.holder not in self.ungated and HELD_OPEN.covers(self.life.name, name):
            command = _REPEATING_DRBDADM + command
        done = self._shell.run(self.holder, command)
        if " differ: " in done.out:  # the words of cmp
            raise DataDamaged(f"{name}: {self._told(self.holder, done)}")
        return done

    def _remedied(self, name: str, command: str, letters: str) -> str:
        if not KERNEL_OPEN.covers(self.life.name, name):
            return command
        return "".join(f"exec {9 - at}<>${letter}\n" for at, letter in enumerate(letters)) + command

    def _show(self, difference: Difference, name: str, command: str) -> None:
        """Show that the gate refuses a command, and for the reason in the list."""
        since_ns = self.cluster.now_ns(self.holder)
        done = self._run_on_holder(name, command)
        if done.ok:
            raise NotAsTold(f"{name} works, so it does not belong to this difference: {difference.refused}")

        def reasons() -> list[str]:
            return [*self._refusals(self.holder, since_ns), done.out.strip()]

        try:
            pace.until(5, lambda: any(re.search(difference.says, each) for each in reasons()), reasons)
        except pace.TooLate:
            raise StepFailed(name, self._told(self.holder, done)) from None
        self.say(f"{self.holder.name}: {name} is refused, as the list allows: {reasons()[0]}")

    def leased(self, letter: str) -> bool:
        """Say whether a node that is not fenced has a lease on any part of a disk."""
        wwn = f"{self._disks[letter].wwn:016x}"
        leases = self.cluster.leases(self.holder)
        return any(wwn in lease["resource"] and lease["liveness"] != "fenced" for lease in leases)

    def all_leased(self) -> bool:
        return all(map(self.leased, self._shell.on))

    def _wait_unleased(self, letters: str) -> None:
        pace.until(30, lambda: not any(map(self.leased, letters)), f"an unused disk of {letters} keeps its lease")

    def _clear_away(self, node: Node, command: str) -> None:
        if command and (done := self._shell.run(node, f"set +e\n{command}")).timed_out:
            raise NotAsTold(f"{node.name} cannot clear away what it has begun: {done.out}")

    def _on_both(self, work: Callable[[Node], Any]) -> dict[Node, Any]:
        with ThreadPoolExecutor() as threads:
            return dict(zip(self.cluster.nodes, threads.map(work, self.cluster.nodes), strict=True))

    def _told(self, node: Node, done: Result) -> str:
        refusals = "\n".join(self._refusals(node, self._since_ns[node])[-4:])
        return f"{node.name}: exit {done.rc}: {done.out.strip()[-1000:]}\nits last refusals:\n{refusals}"

    def _refusals(self, node: Node, since_ns: int) -> list[str]:
        return [
            f"{each['time']} {each['kind']} of {each['device']['name']} by {each['caller']['comm']}: {each['reason']}"
            for each in self.cluster.new_records(node, since_ns, least=0)
            if each["effect"] == "refuse"
        ]

    def say(self, line: str) -> None:
        print(f"{time.monotonic() - self._began:6.1f} s  {line}", flush=True)
