# SPDX-License-Identifier: GPL-2.0-or-later
"""Types the commands of a page of the manual on Debian machines. ``page.py`` says how the page is read."""

from __future__ import annotations

import shlex
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from itertools import zip_longest

from tools.lab.debian import Debian
from tools.lab.systems import page
from tools.lab.systems.page import Command

HOME = "/root"
_TERMINAL = {"TERM": "dumb", "COLUMNS": "120", "LINES": "50", "SHELL": "/bin/bash"}


@dataclass(slots=True)
class Reader:
    """Follows the page on the nodes."""

    nodes: dict[str, Debian]
    examples: dict[str, str]  # the page's example values, and the lab's
    events: dict[str, str] = field(default_factory=dict)
    status: dict[str, int] = field(default_factory=dict)  # of each node's last command

    def type_on(self, name: str, text: str) -> tuple[int, str]:
        """Run a command in a terminal of one node. Returns exit status and output."""
        line = f"cd {HOME}; set -o pipefail; (exit {self.status.get(name, 0)}); {text}"
        done = self.nodes[name].run(f"script -qec {shlex.quote(line)} /dev/null", 600, env=_TERMINAL)
        self.status[name] = done.rc
        return done.rc, done.out.replace("\r\n", "\n") + done.err

    def follow(self, command: Command, may_fail: bool) -> Iterator[str]:
        """Run a command where its prompt says, and yield what differs from the page."""
        text = page.substituted(command.text, self.examples | self.events)
        shown = [page.substituted(line, self.examples) for line in command.shown]
        names = [command.node] if command.node else list(self.nodes)
        began = time.monotonic()
        with ThreadPoolExecutor() as both:
            results = dict(zip(names, both.map(partial(self.type_on, text=text), names), strict=True))
        for name, (status, output) in results.items():
            print(f"{name}# {text}  [{status}, {time.monotonic() - began:.0f} s]\n{output}", end="", flush=True)
            self.events |= page.events(shown, output)
            place = f"line {command.line}: `{text}` on {name}"
            if status and not may_fail:
                yield f"{place} has the exit status {status}"
            if diff := page.difference(shown, output):
                yield f"{place} prints something else\n{diff}"

    def follow_all(self, steps: Sequence[Command]) -> Iterator[str]:
        """Yield what differs from the page. Only a command whose exit status is shown may fail."""
        for step, after in zip_longest(steps, steps[1:]):
            may_fail = after is not None and (after.node, after.text) == (step.node, page.STATUS)
            yield from self.follow(step, may_fail)

    def sh(self, name: str, command: str) -> str:
        """Run a command that is not on the page. Raises CommandFailed."""
        return self.nodes[name].run(command, 600, check=True).out


def commands(text: str, name: str) -> list[Command]:
    """Read a page that asks for no edit."""
    steps = page.steps(text, name)
    assert steps and all(isinstance(step, Command) for step in steps)
    return [step for step in steps if isinstance(step, Command)]
