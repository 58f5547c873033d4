# SPDX-License-Identifier: GPL-2.0-or-later
"""The names by which storage recognises this node: iSCSI initiator names and NVMe host ids.

They come from files in /etc, so a clone has the same. A reservation cannot keep two such nodes apart.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from enforcer.storage import sysfs
from enforcer.storage.paths import nvme_paths

NVME = "nvme."


def of_node(root: Path) -> frozenset[str]:
    """Return the initiator names of all sessions and controllers."""
    classes = root / "sys/class"
    return _read(classes.glob("iscsi_session/*/initiatorname")) | _read(classes.glob("nvme/*/hostid"))


def of_disk(root: Path, name: str) -> frozenset[str]:
    """Return the initiator names by which a disk is reached. Fibre Channel, SAS and PCIe have none."""
    disk = root / "sys/block" / name
    with suppress(sysfs.Unreadable):
        if name.startswith("nvme"):
            return _read([*(path.parent / "hostid" for path in nvme_paths(disk)), disk / "device/hostid"])
        if session := re.search(r"/(session\d+)/", sysfs.real_path(f"{disk}/device")):
            return _read([root / "sys/class/iscsi_session" / session[1] / "initiatorname"])
    return frozenset()


def of_host(identifier: bytes) -> str:
    """Return the initiator name for an NVMe host identifier."""
    return NVME + identifier.hex()


def is_zero(initiator: str) -> bool:
    """Return True for the host identifier that stands for none."""
    return initiator.startswith(NVME) and not initiator.removeprefix(NVME).strip("0")


def _read(files: Iterable[Path]) -> frozenset[str]:
    found = set()
    for file in files:
        with suppress(sysfs.Unreadable):
            if text := (sysfs.read_text(file) or "").strip().lower():
                found.add(NVME + text.replace("-", "") if file.name == "hostid" else text)
    return frozenset(found)
