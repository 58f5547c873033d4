# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads a volume's reservation with sg_persist or nvme-cli, so that the product is not its own witness."""

from __future__ import annotations

import re
import struct
from collections.abc import Sequence
from dataclasses import dataclass

from tools.lab.machines.vm import CommandFailed, Node
from tools.lab.san.array import Volume
from tools.lab.san.fabric import ISCSI
from tools.lab.san.initiator import Initiator

_SCSI_TYPES = {
    "Write Exclusive": "WE",
    "Write Exclusive, registrants only": "WERO",
    "Write Exclusive, all registrants": "WEAR",
}
_NVME_TYPES = {1: "WE", 3: "WERO", 5: "WEAR"}
_ENTRY = 64  # bytes of the header of an extended report, and of each registrant
_REPORT = "set -o pipefail; nvme resv-report --eds --numd 1023 -o binary {} | od -An -v -tx1"


@dataclass(frozen=True, slots=True)
class Reserved:
    """What the array says of one volume."""

    type: str | None  # WE, WERO, WEAR, or the tool's word for another one
    holder: int | None  # None without a reservation, and with WEAR
    keys: tuple[int, ...]  # sorted; one for each registered path of iSCSI, or host of NVMe


def read(initiator: Initiator, volume: Volume) -> Reserved:
    """Ask by the first path that answers. Raises CommandFailed."""
    node = initiator.node
    if volume.transport != ISCSI:
        return _of_nvme(bytes.fromhex(node.run(_REPORT.format(initiator.device(volume)), check=True).out))
    return of_disks(node, initiator.disks(volume))


def of_disks(node: Node, disks: Sequence[str]) -> Reserved:
    """Ask by the first of these SCSI disks that answers. Raises CommandFailed."""
    for disk in disks:
        ask = f"sg_persist --readonly --no-inquiry --in {disk}"
        done = node.run(f"{ask} -k || {ask} -k && {ask} -r", 120)  # the first command may get a unit attention
        if done.ok:
            return _of_scsi(done.out)
    raise CommandFailed(f"no path of {node.name} tells the reservation of {disks}")


def _of_scsi(text: str) -> Reserved:
    keys = tuple(sorted(int(key, 16) for key in re.findall(r"^ +(0x[0-9a-f]+)$", text, re.MULTILINE)))
    held = re.search(r"Key=(0x[0-9a-f]+)\s+scope: .*type: (.*)", text)
    if held is None:
        return Reserved(None, None, keys)
    kind = _SCSI_TYPES.get(held[2].strip(), held[2])
    return Reserved(kind, None if kind == "WEAR" else int(held[1], 16), keys)


def _of_nvme(report: bytes) -> Reserved:
    number, count = struct.unpack_from("<BH", report, 4)
    entries = [struct.unpack_from("<2xB5xQ", report, _ENTRY * place) for place in range(1, count + 1)]
    kind = _NVME_TYPES.get(number, f"type {number}") if number else None
    holder = next((key for status, key in entries if status & 1), None) if kind not in (None, "WEAR") else None
    return Reserved(kind, holder, tuple(sorted(key for _, key in entries)))
