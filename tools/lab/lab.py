# SPDX-License-Identifier: GPL-2.0-or-later
"""The whole lab as one context manager: disks, etcd and nodes come up together and go away together.

With emulated CPUs the boot is what costs, so all nodes boot at the same time and a test module should share
one lab.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import IO

from tools.lab.kernels import Kernel, newest
from tools.lab.machines import images, initramfs, network
from tools.lab.machines.disk import SharedDisk
from tools.lab.machines.kvm import TCG, accelerator
from tools.lab.machines.network import Network
from tools.lab.machines.saved import SavedState
from tools.lab.machines.vm import Node
from tools.lab.servers.etcd import EtcdServer
from tools.lab.uses import ways


class Lab:
    """N nodes, named node1 .. nodeN, that share disks."""

    def __init__(
        self,
        kernel: Kernel | str = "6.12",
        nodes: int = 2,
        disks: Sequence[SharedDisk] = (),
        workdir: Path | None = None,
        *,
        etcd: bool | int = True,
        peer_network: bool = False,
        memory_mib: int = 1024,
        cpus: int = 1,
        append: str = "",
        qemu: Sequence[str] = (),
        say: Callable[[str], None] | None = None,
    ) -> None:
        """``say`` is told how the start goes; without it the lab tells standard error, and its end too.

        Several series, as in ``6.18,newest``, are dealt out to the nodes.
        """
        kernels = [newest(series) for series in kernel.split(",")] if isinstance(kernel, str) else [kernel]
        self.kernel = kernels[0]
        self.disks = list(disks)
        self.say = say or self._to_stderr
        self._talkative = say is None
        self._began = time.monotonic()
        self._own_workdir = workdir is None
        self.workdir = workdir.absolute() if workdir else _new_workdir()
        self.workdir.mkdir(parents=True, exist_ok=True)
        if len(str(self.workdir)) > 80:
            raise ValueError(f"{self.workdir}: too long, a unix socket's path has 108 bytes")
        self._lock = _lock(self.workdir)
        self.etcd: EtcdServer | None = EtcdServer(self.workdir, int(etcd)) if etcd else None
        if etcd:
            ways.build(self.workdir, network.RELAY)
        self.nodes: list[Node] = []
        for number in range(1, nodes + 1):
            turn = (number - 1) % len(kernels)
            self.nodes.append(
                Node(
                    name=f"node{number}",
                    kernel=kernels[turn],
                    initramfs=self.workdir / f"initramfs{turn or ''}",
                    workdir=self.workdir,
                    disks=tuple(disk for disk in self.disks if not disk.nodes or number in disk.nodes),
                    networks=self._networks(number, nodes, peer_network),
                    memory_mib=memory_mib,
                    cpus=cpus,
                    append=append,
                    qemu=tuple(qemu),
                )
            )

    def _networks(self, number: int, nodes: int, peer: bool) -> tuple[Network, ...]:
        found: list[Network] = []
        if self.etcd is not None:
            ports = [member.client_port for member in self.etcd.members]
            found.append(network.etcd_network(number, self.workdir, ports))
        if peer:
            if nodes < 2:
                raise ValueError("the peer network needs two nodes or more")
            found.append(network.peer_network(number, self.workdir, nodes))
        return tuple(found)

    @property
    def etcd_urls(self) -> list[str]:
        """Where the guests find etcd."""
        members = self.etcd.members if self.etcd is not None else []
        return [f"http://{network.etcd_address(index)}" for index in range(len(members))]

    def _to_stderr(self, text: str) -> None:
        print(f"lab {time.monotonic() - self._began:6.1f} s  {text}", file=sys.stderr, flush=True)

    def prepare(self) -> None:
        """Have ready what the nodes boot from. Raises ImageError."""
        self._began = time.monotonic()
        for archive, kernel in {node.initramfs: node.kernel for node in self.nodes}.items():
            initramfs.build(kernel, archive)
        programs, checkout = images.programs(self.say), images.checkout()
        for node in self.nodes:
            node.images = {"programs": programs, "modules": images.modules(node.kernel), "checkout": checkout}
            node.accel = TCG if "-icount" in node.qemu else accelerator(node.kernel)  # KVM counts no instructions

    def start(self) -> None:
        """Bring everything up; raises LostVM if a node does not come."""
        for disk in self.disks:
            disk.start(self.workdir)
        if self.disks:
            self.say("the storage server is up")
        accel = self.nodes[0].accel if self.nodes else TCG
        for node in self.nodes:
            node.start(wait=False)
        where = f", {self.workdir}" if self._talkative else ""
        self.say(f"{len(self.nodes)} nodes of {self.kernel.version} are switched on ({accel}){where}")
        if self.etcd is not None:
            self.etcd.start()
            self.say(f"etcd answers at {self.etcd.url}")
        for number, node in enumerate(self.nodes, 1):
            node.wait_up()
            self.say(f"node {number} has booted")

    def go_on(self, state: SavedState) -> None:
        """Bring everything up as it was saved. Raises StateError, LostVM."""
        for disk in self.disks:
            disk.start(self.workdir)
        for node in self.nodes:
            node.saved = True
            node.start(wait=False)
            node.saved = False  # the next start is a boot
        state.load(self.nodes)
        if self.etcd is not None:
            self.etcd.start()  # its election takes as long as the loading
        state.restore(self.nodes)
        self.say(f"{len(self.nodes)} nodes of {self.kernel.version} go on from a saved state, {self.workdir}")

    def clear(self) -> None:
        """Remove the disks and etcd's data, of nodes that are switched off."""
        for disk in self.disks:
            disk.stop()
            disk.image.unlink()
        if self.etcd is not None:
            self.etcd.kill()
            for member in self.etcd.members:
                shutil.rmtree(self.workdir / member.name)

    def stop(self) -> None:
        """Pull all plugs and remove the lab's directory."""
        for node in self.nodes:
            node.kill()
        if self.etcd is not None:
            self.etcd.stop()
        for disk in self.disks:
            disk.stop()
        if self._own_workdir and "LAB_KEEP" not in os.environ:
            shutil.rmtree(self.workdir, ignore_errors=True)
        self._lock.close()
        if self._talkative:
            self.say("gone")

    def __enter__(self) -> Lab:
        try:
            self.prepare()
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()


def _lock(workdir: Path) -> IO[str]:
    """A file that stays locked as long as this process lives: it must never exist unlocked before that."""
    file = (workdir / "lock.new").open("w")
    fcntl.flock(file, fcntl.LOCK_EX)
    (workdir / "lock.new").rename(workdir / "lock")
    return file


def _new_workdir() -> Path:
    """A new directory, and an end to those of labs that were killed and could not clean up."""
    base = Path("/var/tmp")
    for lock in base.glob("lab-*/lock"):
        with contextlib.suppress(OSError), lock.open() as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if "LAB_KEEP" not in os.environ:
                shutil.rmtree(lock.parent, ignore_errors=True)
    return Path(tempfile.mkdtemp(prefix="lab-", dir=base))
