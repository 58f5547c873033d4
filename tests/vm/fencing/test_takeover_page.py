# SPDX-License-Identifier: GPL-2.0-or-later
"""Types two drills of docs/drills.md on the shared pair. The storage's log judges who wrote when.

tools/lab/systems/page.py says how the page is read. A step in bold is done to the machine, and not typed. The commands
have no terminal, so ``fence confirm`` asks nothing. The nodes keep the lab's ``[store]``, and have no systemd.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from itertools import groupby, zip_longest

import pytest

from tools.lab import pace
from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.machines.vm import Node
from tools.lab.promise import promise
from tools.lab.systems import page
from tools.lab.systems.page import Command
from tools.lab.uses import ways

pytestmark = [pytest.mark.disruptive, pytest.mark.usefixtures("spoils")]

PAGE = "docs/drills.md"
TEXT = (CHECKOUT / PAGE).read_text()
BOOT_ID = "bea5c3f0-6b9a-49af-82c0-015968dfc7a6"


@dataclass(slots=True)
class Drill:
    """Follows the page on the nodes."""

    cluster: Cluster
    nodes: dict[str, Node]
    examples: dict[str, dict[str, str]]  # by node: the page's example values, and the lab's
    status: int = 0  # of the last command

    def follow(self, heading: str, actions: dict[str, Callable[[], None]]) -> None:
        """Do the steps below a heading. ``actions`` has a function for each step in bold."""
        text = page.part(TEXT, heading)
        commands = [step for step in page.steps(text, PAGE) if isinstance(step, Command)]
        typed = {command.line: (command, after) for command, after in zip_longest(commands, commands[1:])}
        assert typed
        for number, line in enumerate(text.splitlines(), 1):
            if bold := re.match(r"\d+\. \*\*(.+?)\*\*", line):
                actions.pop(bold[1])()
            elif number in typed:
                command, after = typed[number]
                self.enter(command, may_fail=after is not None and after.text == page.STATUS)
        assert not actions, f"{heading} lacks these steps"

    def enter(self, command: Command, *, may_fail: bool) -> None:
        """Run a command where its prompt says, and compare its output with the page."""
        node = self.nodes[command.node]
        examples = self.examples[command.node]
        text = page.substituted(command.text, examples)
        if text.endswith(" &"):
            node.spawn(text.removesuffix(" &"))
            return
        enforcer = self.cluster.cli('"$@"')
        done = node.run(f"exec 2>&1; enforcer() ( {enforcer} ); (exit {self.status}); {text}", 180)
        print(f"{command.node}# {text}  [{done.rc}]\n{done.out}", end="", flush=True)
        place = f"{PAGE}:{command.line}: `{text}`"
        if done.timed_out:
            raise pace.TooLate(f"{place} does not end")
        self.status = done.rc
        assert done.ok or may_fail, f"{place} has the exit status {done.rc}"
        diff = page.difference([page.substituted(line, examples) for line in command.shown], done.out)
        assert not diff, f"{place} prints something else\n{diff}"

    def run(self, heading: str, actions: dict[str, Callable[[], None]]) -> None:
        """Do a whole drill. All writes of node-1 must come before the first of node-2."""
        one, two = self.nodes.values()
        disk = self.cluster.disk
        began = disk.mark()
        self.follow("### Begin a drill", {})
        synced = f"sed -n 2p {ways.MOUNT_POINT}/drill | grep -q ."  # the second line follows the first one's sync
        pace.until(30, lambda: one.run(synced).ok, "node-1 does not write")
        self.follow(heading, actions)
        assert two.run(f"test -s {ways.MOUNT_POINT}/drill").ok, "what node-1 has synced is lost"
        self.follow("### End a drill", {})
        writers = groupby(request.node for request in disk.requests(since=began) if request.changes)
        assert [name for name, _ in writers] == [one.name, two.name]
        assert two.name not in self.cluster.alarms()


@pytest.fixture
def drill(cluster: Cluster, one: Node, two: Node) -> Drill:
    nodes = {"node-1": one, "node-2": two}
    examples = {
        name: {"/dev/sda1": f"{node.device(cluster.disk)}1", "/mnt": ways.MOUNT_POINT, BOOT_ID: one.boot_id}
        for name, node in nodes.items()
    }
    return Drill(cluster, nodes, examples)


def test_the_drill_by_hand_runs_as_written(drill: Drill, one: Node) -> None:
    drill.run("## Drill: by hand", {"Pull node-1's power plug.": one.power_off})


def test_the_drill_of_the_cut_runs_as_written_with_the_settings_of_the_page(
    drill: Drill, cluster: Cluster, one: Node
) -> None:
    way = page.part((CHECKOUT / "docs/takeover.md").read_text(), "## By self-fencing with a cut")
    (settings,) = re.findall(r"^\[lost\]\n.*?(?=^```)", way, re.M | re.S)
    promise(one, cluster, section=settings.replace("# ", ""))  # as the page says for a virtual machine

    def disconnect() -> None:
        one.link(False)
        mark = cluster.disk.mark()
        pace.until(10, lambda: cluster.disk.writes_of(one, since=mark), "node-1 does not write on without etcd")

    drill.run("## Drill: cut", {"Disconnect node-1 from etcd": disconnect})
