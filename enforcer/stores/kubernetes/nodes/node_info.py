# SPDX-License-Identifier: GPL-2.0-or-later
"""The machine behind a Node, as its kubelet has last reported it.

A name can pass to another machine. No I/O.
"""

from __future__ import annotations

from typing import NamedTuple

from enforcer.stores.kubernetes.connection.api import Json
from enforcer.stores.kubernetes.objects import decoding, text


class NodeInfo(NamedTuple):
    """The boot id and system UUID of a Node. Each field is "" if it is unknown."""

    boot_id: str
    system_uuid: str


def node_info(node: str, found: Json | None) -> NodeInfo:
    """Read the NodeInfo from a Node, which may be missing. Raises StoreUnavailable."""
    with decoding("Node", node):
        info = (found or {}).get("status", {}).get("nodeInfo", {})
        return NodeInfo(text(info.get("bootID", "")), text(info.get("systemUUID", "")).lower())
