# SPDX-License-Identifier: GPL-2.0-or-later
"""Steps that the cases about raw commands have in common. ``send.c`` is their program."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node
from tools.lab.story import NotAsTold, Story
from tools.lab.uses import ways

SG_RAW = "sg_raw -R -s 512 -i /dev/zero {} 2a 00 00 00 00 08 00 00 01 00"  # the block that send.c writes
EPERM = "errno 1"  # as send.c prints it


def furnish(cluster: Cluster) -> None:
    """Give each node the program, and /dev/sg*."""
    program = ways.build(cluster.lab.workdir, "send")
    for node in cluster.nodes:
        ways.bring(node, program)
        node.run("modprobe sg", check=True)


def character_device(node: Node, disk: str, driver: str) -> str:
    """Find the file of a SCSI disk for the driver ``scsi_generic`` or ``bsg``."""
    name = node.run(f"ls /sys/class/block/$(basename $(realpath {disk}))/device/{driver}", check=True).out.strip()
    return f"/dev/bsg/{name}" if driver == "bsg" else f"/dev/{name}"


@dataclass(frozen=True, slots=True)
class Witness:
    """Runs commands, and asks the storage's log about them. ``writes(node)`` lists all writes of a node so far."""

    cluster: Cluster
    writes: Callable[[Node], Sequence[object]]

    def changes(self, node: Node, command: str) -> None:
        """The command must work, and reach the storage. Raises NotAsTold."""
        before = len(self.writes(node))
        Story(self.cluster, print).works(node, command)
        pace.until(10, lambda: len(self.writes(node)) > before, f"{node.name}: the storage has not seen: {command}")

    def fails(self, node: Node, command: str) -> None:
        """The command must get EPERM, and not reach the storage. Raises NotAsTold."""
        before = len(self.writes(node))
        outcome = node.run(command, 90)
        if written := self.writes(node)[before:]:
            raise NotAsTold(f"{node.name}: {command}: the storage saw {written}")
        said = outcome.out + outcome.err
        if outcome.ok or not (EPERM in said.splitlines() or "not permitted" in said):
            raise NotAsTold(f"{node.name}: {command}: no EPERM: {outcome}")

    def refused(self, node: Node, command: str) -> dict[str, Any]:
        """The same; return the record of the refusal. Raises NotAsTold, NotOneRecord."""
        since = self.cluster.now_ns(node)
        self.fails(node, command)
        record = self.cluster.only_record(node, since)
        if (record["effect"], record["errno"]["name"]) != ("refuse", "EPERM"):
            raise NotAsTold(f"{node.name}: {command}: {record}")
        return record


@contextmanager
def sender(node: Node, arguments: str) -> Iterator[Callable[[], str]]:
    """Keep a file open during the block. Each call sends a command through it, and returns the answer."""
    program, sent = node.spawn(f"exec /run/send {arguments} stay"), 0

    def send() -> str:
        nonlocal sent
        if sent:  # the first one goes by itself
            program.kill("USR1")
        sent += 1
        pace.until(60, lambda: program.output().count("\n") >= sent, f"{node.name}: no answer: send {arguments}")
        return program.output().splitlines()[-1]

    try:
        yield send
    finally:
        program.kill("TERM")
        program.wait()
