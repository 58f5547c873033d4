# SPDX-License-Identifier: GPL-2.0-or-later
"""iSCSI sessions of this node, and what lies on their disks.

``iscsiadm --logout`` takes the disks away even from a filesystem that is mounted, unless iscsid.conf says
``iscsid.safe_logout``. The places in sysfs: drivers/scsi/scsi_transport_iscsi.c and scsi_sysfs.c; ``holders``:
block/holder.c.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from enforcer.model.disks.resource import DevNum

_SESSIONS = Path("/sys/class/iscsi_session")
_PORT = "3260"


class Portal(NamedTuple):
    """An address and a port. The tag of the portal group is left out: iscsiadm does not tell sessions apart by it."""

    address: str
    port: str

    @classmethod
    def of(cls, address: str, port: str) -> Portal:
        """Make a portal with one spelling for each IP address."""
        with contextlib.suppress(ValueError):
            address = str(ipaddress.ip_address(address))
        return cls(address, port or _PORT)

    @classmethod
    def parse(cls, text: str) -> Portal:
        """Read ``address[:port][,tag]`` as iscsiadm does (``str_to_ipport`` in usr/iscsi_util.c)."""
        text = text.partition(",")[0]
        if text.startswith("["):
            address, _, port = text[1:].partition("]")
            return cls.of(address, port.removeprefix(":"))
        address, _, port = text.partition(":")
        return cls.of(text, "") if ":" in port else cls.of(address, port)

    def __str__(self) -> str:
        return f"[{self.address}]:{self.port}" if ":" in self.address else f"{self.address}:{self.port}"


def find(target: str, portal: Portal | None = None) -> list[Path]:
    """List the sessions with a target, in any state: all, or those through one portal."""
    found = [
        each for each in _SESSIONS.glob("session*") if _read_attribute(each / "targetname").lower() == target.lower()
    ]
    return [each for each in found if portal is None or _portal(each) == portal]


def working_portals(target: str) -> set[Portal]:
    """Return the portals through which this node is logged in to a target now."""
    return {_portal(each) for each in find(target) if _read_attribute(each / "state") == "LOGGED_IN"}


def _portal(session: Path) -> Portal:
    """Return the portal that the login named. The target may have redirected it, and some adapters report only that."""
    name = f"connection{session.name.removeprefix('session')}:0"
    place = session / "device" / name / "iscsi_connection" / name
    return Portal.of(
        *(_read_attribute(place / f"persistent_{key}") or _read_attribute(place / key) for key in ("address", "port"))
    )


def _read_attribute(file: Path) -> str:
    """Read an attribute. It is empty while its session comes or goes."""
    try:
        return os.fsdecode(file.read_bytes().strip())
    except OSError:
        return ""


def top_devices(target: str, portal: Portal | None = None) -> Iterator[tuple[str, DevNum]]:
    """Yield name and number of each disk, partition or map on the sessions' disks on which no other device lies."""
    for session in find(target, portal):
        for disk in session.glob("device/target*/*/block/*"):
            yield from _top_devices_on(disk)


def _top_devices_on(device: Path) -> Iterator[tuple[str, DevNum]]:
    above = [*(number.parent for number in device.glob("*/partition")), *device.glob("holders/*")]
    for each in above:
        yield from _top_devices_on(each)
    if not list(device.glob("holders/*")):  # a disk with partitions can be used as a whole, too
        yield device.name, DevNum.parse((device / "dev").read_text())
