# SPDX-License-Identifier: GPL-2.0-or-later
"""Two nodes that enforce, and are logged in to tgt and istgt. Each LUN is a plain disk: no udev or multipathd runs."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.machines import network
from tools.lab.machines.disk import SharedDisk
from tools.lab.machines.vm import Node
from tools.lab.san import keys
from tools.lab.san.other_targets import BASE, Istgt, Target, Tgt

POLICY = """
[defaults]
deadline = "30s"

[[rule]]
id    = "san"
on    = ["mount", "swap", "write-open", "dm-load", "loop"]
match = { device = ["scsi-FreeBSD_*", "wwn-0x60000000*"] }
"""
_RESERVED = [f"scsi-FreeBSD_iSCSI_DISK_10000001L{lun}" for lun in (2, 3)]  # istgt has no registered WWN
_ISCSID = """
set -e
modprobe -a iscsi_tcp sd_mod
rm -rf /etc/iscsi/nodes /etc/iscsi/send_targets  # the host's own
mkdir -p /run/lock/iscsi
iscsid
"""


@dataclass(frozen=True, slots=True)
class Lun:
    """One LUN of a target."""

    target: Target
    number: int

    def disks(self, node: Node) -> list[str]:
        """List the disks by which a node sees it, one for each login."""
        sessions = node.ask({"texts": "/sys/class/iscsi_session/*/targetname"}, 60)["texts"]
        places = [path.removesuffix("targetname") for path, name in sessions.items() if name == self.target.iqn]
        patterns = [f"{place}device/target*/*:{self.number}/block/*/dev" for place in places]
        return [f"/dev/{path.split('/')[-2]}" for each in patterns for path in node.ask({"texts": each}, 60)["texts"]]

    def disk(self, node: Node) -> str:
        return self.disks(node)[0]

    def reserved(self, node: Node) -> keys.Reserved:
        """Ask the target for the reservation, with a node's sg_persist. Raises CommandFailed."""
        return keys.of_disks(node, self.disks(node))


class OtherSan(Cluster):
    """The nodes reserve ``reserved``, which are LUNs of istgt, and none of ``on_tgt`` and ``on_istgt``."""

    lost = f"[lost]\nreservation = {json.dumps(_RESERVED)}\nreservation_volatile = true\n"

    def __init__(self, kernel: str = "6.12") -> None:
        super().__init__(kernel, policy=POLICY, ttl_s=10, save=False)
        tgt, istgt = Tgt(self.lab.workdir, 2), Istgt(self.lab.workdir, 4)
        self.on_tgt = Lun(tgt, 1), Lun(tgt, 2)
        self.on_istgt = Lun(istgt, 0), Lun(istgt, 1)
        self.reserved = Lun(istgt, 2), Lun(istgt, 3)
        self.portals: dict[Target, str] = {tgt: f"{network.SUBNET}.200:3260", istgt: f"{network.SUBNET}.201:3260"}
        relay = self.lab.workdir / network.RELAY
        forwards = tuple((portal, f"'{relay}' {target.port}") for target, portal in self.portals.items())
        for node in self.nodes:
            to_host, *others = node.networks
            node.networks = (replace(to_host, forwards=to_host.forwards + forwards), *others)

    def _disks(self) -> list[SharedDisk]:
        return []

    def log_in(self, node: Node) -> None:
        """Log a node in to both targets, and wait until its daemon knows each LUN. Raises CommandFailed, TooLate."""
        node.put("/etc/iscsi/initiatorname.iscsi", f"InitiatorName={BASE}:{node.name}\n")
        node.put("/etc/iscsi/iscsid.conf", "")
        node.run(_ISCSID, 120, check=True)
        for target, portal in self.portals.items():  # without discovery, which would name the host's own address
            record = f"iscsiadm -m node -T {target.iqn} -p {portal},1"
            node.run(f"{record} -o new && {record} --login", 120, check=True)
        luns = (*self.on_tgt, *self.on_istgt, *self.reserved)
        pace.until(
            60,
            lambda: all(lun.disks(node) and self.state_of(node, lun.disk(node)) for lun in luns),
            f"{node.name} does not see all LUNs",
        )


@contextlib.contextmanager
def other_san(kernel: str = "6.12") -> Iterator[OtherSan]:
    """Start the targets and the nodes. Raises TargetError, CommandFailed, TooLate, LostVM."""
    san = OtherSan(kernel)
    with contextlib.ExitStack() as stack:
        for target in san.portals:  # first, so that a missing package costs no boot
            target.start()
            stack.callback(target.stop)
        stack.enter_context(san)
        with ThreadPoolExecutor() as pool:
            list(pool.map(san.log_in, san.nodes))
        yield san
