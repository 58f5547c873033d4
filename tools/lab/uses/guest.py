# SPDX-License-Identifier: GPL-2.0-or-later
"""A guest that runs in a real QEMU inside a node, writes to its disk all the time, and is migrated between nodes."""

from __future__ import annotations

import io
import shlex
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from itertools import groupby, pairwise
from pathlib import Path
from typing import Any

from elftools.elf.elffile import ELFFile

from tools.lab import pace
from tools.lab.machines.disk import Request, SharedDisk
from tools.lab.machines.vm import Node, Spawned
from tools.lab.story import NotAsTold, RefusedOrLate
from tools.lab.uses.volumes import Group

UUID = "6b1c0a52-11f0-4c5e-9a34-5d0c7e1f2a90"
MIB = 32  # its firmware counts to 65,535
SAVED = "/run/saved"
RESTORES = ("defer", "fd:7", f"exec:cat {SAVED}")  # values of -incoming
_QMP = """
import json, socket
try:
    with socket.socket(socket.AF_UNIX) as s:
        s.connect("/run/guest.qmp")
        lines = map(json.loads, s.makefile("rb"))
        for message in ({"execute": "qmp_capabilities"}, request):
            s.sendall(json.dumps(message).encode())
            result = next(line for line in lines if "return" in line or "error" in line)
except (OSError, StopIteration):
    result = {}
"""


def firmware() -> bytes:
    """Raises CalledProcessError."""
    source = Path(__file__).with_name("counter.S")
    made = subprocess.check_output(["clang", "--target=i386-none-elf", "-c", "-o", "-", str(source)])
    section: Any = ELFFile(io.BytesIO(made)).get_section_by_name(".text")
    return bytes(section.data())


@dataclass(frozen=True, slots=True)
class Drive:
    """Where the guest's disk lies."""

    disk: SharedDisk
    start: int  # bytes
    path: Callable[[Node], str]


def _volume(group: Group) -> Drive:
    group.make("disk", mib=MIB)
    ((_, place),) = group.places_of(group.cluster.nodes[0], "disk")
    return Drive(group.disks[0], place.start, lambda _: f"/dev/{group.name}/disk")


class Guest:
    """``by_itself``: QEMU has the disk open for writing only while its guest runs (``auto-read-only``).

    Without a ``drive`` it gets a new volume of the group.
    """

    def __init__(self, group: Group, *, by_itself: bool, drive: Drive | None = None) -> None:
        self._group, self._by_itself, self._firmware = group, by_itself, firmware()
        self._drive = drive or _volume(group)
        self._mark = self._drive.disk.mark()
        self.qemus: dict[str, Spawned] = {}

    def command(self, node: Node, *, incoming: bool | str = False, uuid: str = UUID) -> str:
        """``incoming``: the value of that option, or True for the node's address."""
        node.put("/run/counter.bin", self._firmware)
        disk = f"host_device,node-name=d,filename={self._drive.path(node)},cache.direct=on"
        way = incoming if isinstance(incoming, str) else self.address(node)
        return (
            "qemu-system-x86_64 -nodefaults -display none -M pc,acpi=off,smm=off -cpu 486 -m 2"
            " -accel tcg,tb-size=8 -bios /run/counter.bin"
            f" -uuid {uuid} -qmp unix:/run/guest.qmp,server=on,wait=off -device ide-hd,bus=ide.0,drive=d"
            f" -blockdev {disk},auto-read-only={'on' if self._by_itself else 'off'}"
            + (f" -incoming {shlex.quote(way)}" if incoming else "")
        )

    def start(self, node: Node, *, incoming: bool | str = False) -> None:
        """Raises RefusedOrLate if QEMU ends instead."""
        if not self._starts(node, self.command(node, incoming=incoming)):
            said = self.qemus[node.name].output()
            raise RefusedOrLate(f"{said} {self._group.cluster.records(node)[-2:]}")
        if not incoming:
            self.wait_writing(node)

    def _starts(self, node: Node, command: str) -> bool:
        qemu = self.qemus[node.name] = node.spawn(f"exec {command}")
        pace.until(60, lambda: not qemu.runs_after(0.5) or bool(self.ask(node, "query-status")), "QEMU does not start")
        return qemu.runs_after(0)

    def save(self, node: Node) -> None:
        """Write the guest's state to a file of the node, and end it."""
        self.ask(node, "migrate", uri=f"exec:cat > {SAVED}")
        pace.until(90, lambda: self.ask(node, "query-migrate")["return"].get("status") == "completed", "not saved")
        self.quit(node)

    def restore(self, node: Node, way: str) -> None:
        """Go on from that file in one of the ``RESTORES``. Returns when the guest writes, or when QEMU has ended."""
        if self._starts(node, f"{self.command(node, incoming=way)} 7<{SAVED}"):
            if way == "defer":
                self.ask(node, "migrate-incoming", uri="fd:7")
            self.wait_writing(node)

    def switch(self, source: Node, target: Node) -> None:
        """The migration itself. The old QEMU is still there afterwards."""
        self.ask(source, "migrate", uri=self.address(target))
        self.wait_writing(target)

    def quit(self, node: Node) -> None:
        self.ask(node, "quit")
        self.qemus.pop(node.name).wait()

    def migrate(self, source: Node, target: Node) -> None:
        self.start(target, incoming=True)
        self.switch(source, target)
        self.quit(source)

    def ask(self, node: Node, command: str, **arguments: str) -> dict[str, Any]:
        return dict(node.py(_QMP, request={"execute": command, "arguments": arguments}))

    def wait_writing(self, node: Node) -> None:
        disk = self._drive.disk
        mark = disk.mark()
        pace.until(
            40,
            lambda: len(disk.writes_of(node, since=mark)) > 2,
            lambda: f"the guest does not write on {node.name}; {self._state()}",
        )

    def writes(self) -> list[Request]:
        """All writes to its disk, as they came to the storage."""
        start, found = self._drive.start, self._drive.disk.requests(since=self._mark)
        return [each for each in found if each.changes and -each.count < each.offset - start < MIB << 20]

    def writers(self) -> list[str]:
        """The nodes that have written, one for each run of writes."""
        return [node for node, _ in groupby(each.node for each in self.writes())]

    def pauses_s(self) -> list[float]:
        """For each change of the writing node, the time without a write. Call it when the guest has ended.

        Raises NotAsTold unless each sector came once, in order, and is on the disk.
        """
        writes, start = self.writes(), self._drive.start
        if [(each.offset - start, each.count) for each in writes] != [
            (n * 512, 512) for n in range(1, len(writes) + 1)
        ]:
            raise NotAsTold("a write of the guest is missing, came twice, or somebody else has written")
        expected = b"".join(n.to_bytes(2, "little") * 256 for n in range(1, len(writes) + 1))
        if self._drive.disk.read(start + 512, len(expected)) != expected:
            raise NotAsTold("the disk does not hold what the guest has written")
        return [after.at_s - before.at_s for before, after in pairwise(writes) if before.node != after.node]

    def _state(self) -> str:
        """What each QEMU says, and what the gate has decided last."""
        cluster = self._group.cluster
        return "; ".join(
            f"{node.name}: {self.ask(node, 'query-status')} {self.ask(node, 'query-migrate')}"
            f" {self.qemus[node.name].output()} {cluster.records(node)[-2:]}"
            for node in cluster.nodes
            if node.alive and node.name in self.qemus
        )

    def address(self, node: Node) -> str:
        return f"tcp:192.0.2.{self._group.cluster.nodes.index(node) + 1}:4444"
