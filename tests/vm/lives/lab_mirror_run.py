# SPDX-License-Identifier: GPL-2.0-or-later
"""The parts of a life in which a mirror of A and B has lost a member."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import lab_luns
from lab_run import DataDamaged, Run, SecondWriter, StepFailed

from tools.lab import pace
from tools.lab.machines.vm import Node
from tools.lab.story import NotAsTold


class MirrorRun(Run):
    """The storage's log judges the rival on both disks, also on the one that the holder has lost.

    The rival only tries to run the mirror. A raw write to a lost member is allowed once that disk's lease has gone.
    """

    def lose(self, node: Node, letter: str) -> None:
        lab_luns.lose(node, self._disks[letter])

    def regain(self, node: Node, letter: str) -> None:
        self._shell.rename(node, letter, lab_luns.regain(self.cluster, node, self._disks[letter]))
        self._shell.furnish(node)  # its settings may name the disk

    def mount_again(self) -> None:
        self._type("mount again", self.life.mirror.again)
        self.write("mount again")

    def outdate_b(self) -> None:
        """Write data that only A gets."""
        if self.life.mirror.fail:
            self._type("fail a member", self.life.mirror.fail)
        else:
            self.lose(self.holder, "B")
        self.write("the failure")

    @contextlib.contextmanager
    def stopped_with_a_open(self) -> Iterator[None]:
        """Stop the mirror while a program has A open for writing, as fdisk has at its prompt."""
        self._type("open a member", "exec 3<>$A; setsid sleep infinity &>/dev/null & echo $! > /run/life/tool")
        self._type("stop", self.life.stop)
        yield
        self._judge_log()
        self._type("close the member", "kill $(cat /run/life/tool)")

    def refuse_rival(self, on: str) -> None:
        """Let the rival try to run the mirror on these disks. Raises SecondWriter if it can, or writes."""
        if self.ungated:
            return
        since_ns = self.cluster.now_ns(self.rival)
        began = self._shell.run(self.rival, self.life.mirror.begin, on)
        self._judge_log()
        if began.ok:
            raise SecondWriter(f"{self.rival.name} runs the mirror on {on}: {began.out}")
        if began.timed_out:
            raise NotAsTold(f"{self.rival.name} was not refused: {began}")
        refusals = pace.until(10, lambda: self._refusals(self.rival, since_ns), f"no refusal: {began.out}")
        self.say(f"{self.rival.name} tries {on}: {refusals[-1]}")
        self._clear_away(self.rival, self.life.stop)

    def admit_rival(self, on: str, then: str = "") -> None:
        """Show that the refused command works on a free mirror, and stop that. Raises StepFailed, DataDamaged."""
        done = self._shell.run(self.rival, "\n".join((self.life.mirror.begin, then, self.life.stop)), on)
        self.say(f"{self.rival.name}: begin on {on}")
        if " differ: " in done.out or "cmp: EOF" in done.out:
            raise DataDamaged(self._told(self.rival, done))
        if not done.ok:
            raise StepFailed(f"begin on {on}", self._told(self.rival, done))
