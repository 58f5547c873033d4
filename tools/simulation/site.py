# SPDX-License-Identifier: GPL-2.0-or-later
"""The whole cluster of one run: nodes, LUNs, etcd and the judges."""

from __future__ import annotations

import logging
import re
from pathlib import Path

from enforcer.daemon.contents.record_file import ComparisonFile
from enforcer.storage.identity import content_names
from tools.simulation.etcd import Etcd
from tools.simulation.judges.judges import Judges
from tools.simulation.judges.messages import NAMED
from tools.simulation.machine.block import File
from tools.simulation.machine.full_filesystems import STATE
from tools.simulation.machine.kernel import Kernel
from tools.simulation.machine.node import Node
from tools.simulation.network import Network
from tools.simulation.scheduler import Process, Thread, world
from tools.simulation.storage import Setup, make_luns, make_nameless


class Site:
    """``counts``: of what has happened, for the report."""

    def __init__(self, place: Path, setup: Setup) -> None:
        self.setup = setup
        self.guests: dict[File, Thread] = {}  # that run, by their disks
        self.luns = make_luns(setup.stack, setup.volumes)
        for lun in self.luns:
            lun.array.lio = setup.lio
        self.etcd = Etcd(self._changed)
        self.network = Network(self.etcd)
        self.judges = Judges(setup, self.luns, self.etcd)
        self.counts = self.judges.counts
        self.nodes = [
            Node(place / f"node-{n}", setup, self.luns, nameless, self.network, self.judges)
            for n, nameless in enumerate(make_nameless(setup))
        ]
        for node in self.nodes:
            node.switches = {each.name: each.switch for each in self.nodes}
        logging.logThreads = False
        logging.basicConfig(level=logging.INFO, handlers=[_Log(self.judges)], force=True)
        for number, node in enumerate(self.nodes):
            world.after(0 if number else setup.install_s, node.boot.install)

    def _changed(self, deleted: list[str], who: str) -> None:
        self.judges.changed(who)
        self.counts["takeovers"] += any(key.startswith("res/wwn") and key.split("/")[-1] not in who for key in deleted)
        if any(key.startswith("res/") for key in deleted):
            self.network.let_arrive("overtaken-writes")


def _stored_with_names(process: Process) -> set[str]:
    """Name the disks that have a content name in the node's file."""
    records = ComparisonFile(content_names.file_in(f"{process.host.root.parent}/state")).read() or ()
    return {each.lun.rpartition(":")[2] for each in records if each.name}


class _Log(logging.Handler):
    def __init__(self, judges: Judges) -> None:
        super().__init__()
        self._judges = judges
        self._unsaved: dict[object, set[str]] = {}  # by host: the disks whose lost names the next daemon may restore

    def emit(self, record: logging.LogRecord) -> None:
        process = world.thread.process
        world.say(process.name, f"{record.levelname} {record.getMessage()}")
        if record.exc_info:
            world.wrong("exception", f"{process.name}: {self.format(record)}")
        elif record.levelno >= logging.WARNING:
            self._judges.warning(self._kernel(process), record.getMessage())
        elif named := re.search(r":(vd.) has the name", record.getMessage()):
            self._note_named(process, {named[1]})
        elif unnamed := re.search(r":(vd.) has no content name any more", record.getMessage()):
            if self._kernel(process).conditions.had(("slow-state", STATE), 0):
                self._unsaved.setdefault(process.host, set()).add(unnamed[1])
        elif record.getMessage().startswith("ready: "):
            unsaved = self._unsaved.pop(process.host, None)
            self._note_named(process, unsaved & _stored_with_names(process) if unsaved else set())

    def _note_named(self, process: Process, disks: set[str]) -> None:
        kernel = self._kernel(process)
        if any(file.device.name in disks for file in kernel.block.files):
            kernel.conditions.note(NAMED)

    def _kernel(self, process: Process) -> Kernel:
        return next(kernel for kernel in self._judges.kernels if kernel.host is process.host)
