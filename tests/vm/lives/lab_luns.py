# SPDX-License-Identifier: GPL-2.0-or-later
"""Empty LUNs that are plugged into running nodes, so that the saved pair serves every life."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Iterator

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.machines.channel import QmpError
from tools.lab.machines.disk import SharedDisk
from tools.lab.machines.vm import Node

_WWN = 0x5000C50011FE0000  # the lab's rule "san" guards these, and lets no caller wait
_LOCAL_WWN = 0x5000D10011FE0000
_numbers = itertools.count()


@contextlib.contextmanager
def luns(cluster: Cluster, count: int, mib: int, *, local: bool = False) -> Iterator[list[SharedDisk]]:
    """Give all nodes new LUNs. After a failure the nodes are left without their server, and must begin anew.

    ``local`` disks go only to the first node, and no rule names them.
    """
    nodes = cluster.nodes[:1] if local else cluster.nodes
    wwn = _LOCAL_WWN if local else _WWN
    disks = [SharedDisk(f"life{n}", mib << 20, wwn=wwn + n) for n in itertools.islice(_numbers, count)]
    try:
        for disk in disks:
            disk.start(cluster.lab.workdir)
            for node in nodes:
                _plug(node, disk)
        for disk, node in itertools.product(disks, nodes):
            _wait_known(cluster, node, disk)
        yield disks
        for disk, node in itertools.product(disks, nodes):
            if node.alive:
                node.unplug(disk)
                _drop_drive(node, disk)
    finally:
        for node in cluster.nodes:
            node.disks = tuple(disk for disk in node.disks if disk not in disks)
        for disk in disks:
            disk.stop()
            disk.image.unlink(missing_ok=True)
            disk.log.unlink(missing_ok=True)


def lose(node: Node, disk: SharedDisk) -> None:
    """Let a node's kernel delete a disk, as it does when the link to a site stays down."""
    node.run(f"echo 1 > /sys/block/{node.device(disk).removeprefix('/dev/')}/device/delete", 60, check=True)


def regain(cluster: Cluster, node: Node, disk: SharedDisk) -> str:
    """Let a node find its lost disks. Returns the new name of this one."""
    node.run("for host in /sys/class/scsi_host/*; do echo '- - -' > $host/scan; done", 60, check=True)
    if cluster.ask(node, "status"):
        _wait_known(cluster, node, disk)
    pace.until(60, lambda: node.paths(disk), f"{node.name} does not find {disk.name}")
    return node.device(disk)


def outlast_timers() -> None:
    """Wait until a lease would have gone if only a timer kept it. No event tells that nothing happens."""
    time.sleep(12)


def _plug(node: Node, disk: SharedDisk) -> None:
    node.disks += (disk,)
    device = node.scsi_disk(disk, 0)
    server = {"type": "unix", "path": str(disk.socket)}
    drive = {"driver": "nbd", "node-name": device["drive"], "server": server, "export": node.name, "discard": "unmap"}
    node.qmp("blockdev-add", drive)
    node.qmp("device_add", device)


def _wait_known(cluster: Cluster, node: Node, disk: SharedDisk) -> None:
    """Wait as ``udevadm settle`` would: the guard refuses a disk that the daemon has not classified."""
    pace.until(60, lambda: node.paths(disk), f"{node.name} does not find {disk.name}")
    device = node.device(disk)
    pace.until(60, lambda: cluster.state_of(node, device), f"the daemon of {node.name} does not know {device}")


def _drop_drive(node: Node, disk: SharedDisk) -> None:
    """QEMU frees a device some time after the guest has lost it, and keeps its drive until then."""

    def dropped() -> bool:
        try:
            node.qmp("blockdev-del", {"node-name": node.scsi_disk(disk, 0)["drive"]})
        except QmpError as error:
            if "is in use" not in str(error):
                raise
            return False
        return True

    pace.until(20, dropped, f"QEMU keeps the drive of {disk.name}")
