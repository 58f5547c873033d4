# SPDX-License-Identifier: GPL-2.0-or-later
"""What this node is called in each kind of mark: host name, LVM system ID, OCFS2 node, SCSI initiators.

A name that cannot be learnt is left out: then our own mark looks like somebody else's and is denied, with its remedy.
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
class Local:
    """This node in the words of the formats."""

    names: frozenset[str] = frozenset()  # also its LVM system IDs: both are compared with an owner, whole
    ocfs2: Mapping[int, str] = field(default_factory=dict)  # every node of the o2cb clusters: number -> name
    initiators: frozenset[str] = frozenset()  # as reservation.transport_id writes them
    no_system_id: str = ""  # why LVM has no system ID here, and what to set


def learn(node: str, *, root: Path = Path("/")) -> Local:
    """Read it all anew: a dozen small files. ``node``: this node's name in the cluster."""
    host = os.uname().nodename
    lvm = system_id.learn(root, host, os.environ.get("LVM_SYSTEM_DIR", system_id.DIRECTORY))
    return Local(
        frozenset({node, host, *lvm.ids} - {""}),
        ocfs2_nodes(_text(root / "etc/ocfs2/cluster.conf")),
        frozenset(initiators(root)),
        lvm.missing,
    )


def ocfs2_nodes(text: str) -> dict[int, str]:
    """Node numbers and names of /etc/ocfs2/cluster.conf; what two clusters number differently is left out."""
    found: dict[int, str] = {}
    doubtful: set[int] = set()
    for stanza in re.split(r"^(?=\S)", text, flags=re.MULTILINE):
        if not stanza.startswith("node:"):
            continue
        values = dict(re.findall(r"^\s+(number|name)\s*=\s*(\S+)", stanza, re.MULTILINE))
        if values.get("number", "").isdecimal() and "name" in values:
            number = int(values["number"][:9])
            if found.setdefault(number, values["name"]) != values["name"]:
                doubtful.add(number)
    return {number: name for number, name in found.items() if number not in doubtful}


def initiators(root: Path) -> Iterator[str]:
    """The initiator ports of this node: iSCSI sessions, FC hosts, NVMe hosts, SAS phys."""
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


def _text(path: Path) -> str:
    with suppress(Unreadable, IsADirectoryError):
        return (read_bytes(path, 1 << 20) or b"").decode("utf-8", "replace")
    return ""
