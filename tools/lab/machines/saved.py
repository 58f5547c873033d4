# SPDX-License-Identifier: GPL-2.0-or-later
"""Labs that were saved when they were ready, and go on from there: seconds instead of a boot.

A state holds what belongs together at one moment: each machine's memory and devices (QEMU's migration stream), the
shared disks, and etcd's data. It is made once for each set of images, hardware and settings, and serves any number of
labs at a time. A restored machine gets a copy of the memory. Mapping the file would spare the copy, but a guest whose
memory is a file takes longer to boot, most of all on slow cores.

A restored machine has the boot id and the session that it had when it was saved, as if it had stood still meanwhile. A
machine that is switched off and on again boots, as ever.
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Protocol

from tools.lab import pace
from tools.lab.kernels import cache_dir
from tools.lab.machines import images
from tools.lab.machines.disk import SharedDisk
from tools.lab.machines.vm import Node
from tools.lab.servers.etcd import EtcdServer

WHOLE = "whole"  # the file that is written last; it holds what the lab has to know
KEPT = 5  # states beside a new one: CI uses pairs for the kernels, one for chaos, and the SAN
UNTHROTTLED = {"max-bandwidth": 1 << 40}  # bytes a second; QEMU's default is 128 MiB


class Parts(Protocol):
    """What of a lab is saved."""

    nodes: list[Node]
    disks: list[SharedDisk]
    etcd: EtcdServer | None
    workdir: Path


class StateError(Exception):
    """A machine could not be saved or restored."""


@contextmanager
def alone() -> Iterator[None]:
    """One lab starts at a time on this machine: together they would take longer, and starve those that are at work."""
    place = cache_dir() / "states"
    place.mkdir(parents=True, exist_ok=True)
    with (place / "starting.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


class SavedState:
    """One saved lab, or the place for it. Whoever makes or restores one does it ``alone``."""

    def __init__(self, key: str) -> None:
        self.place = cache_dir() / "states" / key

    @property
    def whole(self) -> bool:
        return (self.place / WHOLE).exists()

    def save(self, lab: Parts) -> None:
        """Take a lab as it stands; its machines do not go on. Raises StateError."""
        for node in lab.nodes:
            node.pause()
        for node in lab.nodes:
            node.qmp("migrate-set-parameters", UNTHROTTLED)
            node.qmp("migrate", {"uri": f"exec:cat >'{self.place / node.name}.machine'"})
            _finished(node)
        if lab.etcd is not None:
            lab.etcd.kill()
            for member in lab.etcd.members:
                shutil.copytree(lab.workdir / member.name, self.place / member.name)
        for node in lab.nodes:
            node.kill()
        for disk in lab.disks:
            _copy(disk.image, self.place / disk.image.name)
        facts = {node.name: node.boot_id for node in lab.nodes}
        draft = self.place / (WHOLE + ".new")
        draft.write_text(json.dumps(facts))
        draft.rename(self.place / WHOLE)

    def lay_out(self, workdir: Path) -> None:
        """Give a new lab the disks and etcd's data, before it starts."""
        images.hold(self.place / WHOLE)
        os.utime(self.place / WHOLE)
        for path in self.place.iterdir():
            if path.is_dir():
                shutil.copytree(path, workdir / path.name)
            elif path.suffix == ".img":
                _copy(path, workdir / path.name)

    def load(self, nodes: Sequence[Node]) -> None:
        """Let machines that were started with ``saved`` begin to read their memory. Raises LostVM."""
        for node in nodes:
            node.connect(pace.Limit(60))
            node.qmp("migrate-incoming", {"uri": f"exec:cat '{self.place / node.name}.machine'"})

    def restore(self, nodes: Sequence[Node]) -> None:
        """Let the machines go on once they are loaded. Raises StateError, LostVM.

        They go on at the same moment, so that no connection between them times out.
        """
        for node in nodes:
            _finished(node)
        for node in nodes:
            node.resume()
        for node in nodes:
            node.greet()
            node.py("import time\ntime.clock_settime(time.CLOCK_REALTIME, now)", now=time.time())

    def clear(self) -> None:
        """Make room for a new attempt, and remove what was never finished and what nobody has used for longest."""
        for place in self.place.parent.iterdir():
            if place == self.place or (place.is_dir() and not (place / WHOLE).exists()):
                shutil.rmtree(place, ignore_errors=True)
        self.place.mkdir(parents=True)
        wholes = sorted(self.place.parent.glob(f"*/{WHOLE}"), key=lambda path: path.stat().st_mtime_ns)
        for whole in wholes[:-KEPT]:
            with whole.open("rb") as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    continue
                shutil.rmtree(whole.parent, ignore_errors=True)


def _finished(node: Node) -> None:
    limit = pace.Limit(60)
    while (said := node.qmp("query-migrate")).get("status") != "completed":
        if said.get("status") == "failed" or limit.over():
            raise StateError(f"{node.name} cannot be saved or restored: {said.get('error-desc', said)}")
        time.sleep(0.02)


def _copy(source: Path, target: Path) -> None:
    subprocess.run(["cp", "--sparse=always", "--reflink=auto", str(source), str(target)], check=True)
