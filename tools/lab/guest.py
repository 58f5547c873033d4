# SPDX-License-Identifier: GPL-2.0-or-later
"""A guest that runs in a real QEMU inside a node, writes to a volume all the time, and is migrated between nodes."""

from __future__ import annotations

import io
import subprocess
from itertools import pairwise
from pathlib import Path
from typing import Any

from elftools.elf.elffile import ELFFile

from tools.lab import pace
from tools.lab.disk import Request
from tools.lab.story import NotAsTold, RefusedOrLate
from tools.lab.vm import Node, Spawned
from tools.lab.volumes import Group, touches

UUID = "6b1c0a52-11f0-4c5e-9a34-5d0c7e1f2a90"
MIB = 32  # its firmware counts to 65,535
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


class Guest:
    """``by_itself``: QEMU has the disk open for writing only while its guest runs, as under libvirt."""

    def __init__(self, group: Group, *, by_itself: bool) -> None:
        self._group, self._by_itself, self._firmware = group, by_itself, firmware()
        group.make("disk", mib=MIB)
        self._places, self._marks = group.places_of(group.cluster.nodes[0], "disk"), group.marks()
        self.qemus: dict[str, Spawned] = {}

    def command(self, node: Node, *, incoming: bool = False, uuid: str = UUID) -> str:
        node.put("/run/counter.bin", self._firmware)
        disk = f"host_device,node-name=d,filename=/dev/{self._group.name}/disk,cache.direct=on"
        return (
            "qemu-system-x86_64 -nodefaults -display none -M pc,acpi=off,smm=off -cpu 486 -m 2"
            " -accel tcg,tb-size=8 -bios /run/counter.bin"
            f" -uuid {uuid} -qmp unix:/run/guest.qmp,server=on,wait=off -device ide-hd,bus=ide.0,drive=d"
            f" -blockdev {disk},auto-read-only={'on' if self._by_itself else 'off'}"
            + (f" -incoming {self._address(node)}" if incoming else "")
        )

    def start(self, node: Node, *, incoming: bool = False) -> None:
        """Raises RefusedOrLate if QEMU ends instead."""
        qemu = self.qemus[node.name] = node.spawn(f"exec {self.command(node, incoming=incoming)}")
        pace.until(60, lambda: not qemu.runs_after(0.5) or bool(self.ask(node, "query-status")), "QEMU does not start")
        if not qemu.runs_after(0):
            raise RefusedOrLate(f"{qemu.output()} {self._group.cluster.records(node)[-2:]}")
        if not incoming:
            self.wait_writing(node)

    def switch(self, source: Node, target: Node) -> None:
        """The migration itself. The old QEMU is still there afterwards."""
        self.ask(source, "migrate", uri=self._address(target))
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
        marks = self._group.marks()
        pace.until(
            40,
            lambda: len(self._group.data_writes(node, marks)) > 2,
            lambda: f"the guest does not write on {node.name}; {self._state()}",
        )

    def writes(self) -> list[Request]:
        """All writes to its volume, as they came to the storage."""
        found = (each for node in self._group.cluster.nodes for each in self._group.writes(node, self._marks))
        return sorted((each[1] for each in found if touches(each, self._places)), key=lambda each: each.number)

    def pauses_s(self) -> list[float]:
        """For each change of the writing node, the time without a write. Call it when the guest has ended.

        Raises NotAsTold unless each sector came once, in order, and is on the disk.
        """
        writes, start = self.writes(), self._places[0][1].start
        if [(each.offset - start, each.count) for each in writes] != [
            (n * 512, 512) for n in range(1, len(writes) + 1)
        ]:
            raise NotAsTold("a write of the guest is missing, came twice, or somebody else has written")
        expected = b"".join(n.to_bytes(2, "little") * 256 for n in range(1, len(writes) + 1))
        if self._group.disks[0].read(start + 512, len(expected)) != expected:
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

    def _address(self, node: Node) -> str:
        return f"tcp:192.0.2.{self._group.cluster.nodes.index(node) + 1}:4444"
