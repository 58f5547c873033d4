# SPDX-License-Identifier: GPL-2.0-or-later
"""This node's name in each kind of mark: host name, LVM system ID, OCFS2 node, SCSI initiators.

A name that cannot be read is left out. Our own mark then looks like somebody else's and is refused, with its remedy.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from enforcer.storage.marks import system_id
from enforcer.storage.reservations.initiators import NVME
from enforcer.storage.sysfs import Unreadable, children, read_bytes, read_text

_LOCAL_PHY = re.compile(r"phy-\d+:\d+")  # those of an expander have one number more


@dataclass(frozen=True, slots=True)
class LocalNames:
    """The names of this node, as each format of mark has them."""

    names: frozenset[str] = frozenset()  # also its LVM system IDs: both are compared with an owner, whole
    ocfs2: Mapping[int, str] = field(default_factory=dict)  # every node of the o2cb clusters: number -> name
    initiators: frozenset[str] = frozenset()  # as reservation.transport_id writes them
    no_system_id: str = ""  # why LVM has no system ID here, and what to set


def read_local_names(node: str, *, root: Path = Path("/")) -> LocalNames:
    """Read this node's names from a dozen small files. ``node`` is its name in the cluster."""
    host = os.uname().nodename
    lvm = system_id.read_system_ids(root, host, os.environ.get("LVM_SYSTEM_DIR", system_id.DIRECTORY))
    return LocalNames(
        frozenset({node, host, *lvm.ids} - {""}),
        ocfs2_nodes(_read_text(root / "etc/ocfs2/cluster.conf")),
        frozenset(initiators(root)),
        lvm.missing,
    )


def ocfs2_nodes(text: str) -> dict[int, str]:
    """Parse the node numbers and names of /etc/ocfs2/cluster.conf.

    A number that two clusters use differently is left out.
    """
    found: dict[int, str] = {}
    ambiguous: set[int] = set()
    for stanza in re.split(r"^(?=\S)", text, flags=re.MULTILINE):
        if not stanza.startswith("node:"):
            continue
        values = dict(re.findall(r"^\s+(number|name)\s*=\s*(\S+)", stanza, re.MULTILINE))
        if values.get("number", "").isdecimal() and "name" in values:
            number = int(values["number"][:9])
            if found.setdefault(number, values["name"]) != values["name"]:
                ambiguous.add(number)
    return {number: name for number, name in found.items() if number not in ambiguous}


def initiators(root: Path) -> Iterator[str]:
    """Yield the initiator ports of this node: iSCSI sessions, FC hosts, NVMe hosts, SAS phys."""
    classes = root / "sys/class"
    yield from (value for _, value in _attributes(classes / "iscsi_session", "initiatorname"))
    yield from (f"fc.{value[2:]}" for _, value in _attributes(classes / "fc_host", "port_name"))
    yield from (NVME + value.replace("-", "") for _, value in _attributes(classes / "nvme", "hostid"))
    for name, value in _attributes(classes / "sas_phy", "sas_address"):
        if _LOCAL_PHY.fullmatch(name):
            yield f"sas.{value[2:]}"


def _attributes(directory: Path, attribute: str) -> Iterator[tuple[str, str]]:
    with suppress(Unreadable):
        for name in children(directory):
            with suppress(Unreadable):
                value = read_text(directory / name / attribute)
                if value:
                    yield name, value.strip().lower()


def _read_text(path: Path) -> str:
    with suppress(Unreadable, IsADirectoryError):
        return (read_bytes(path, 1 << 20) or b"").decode("utf-8", "replace")
    return ""
