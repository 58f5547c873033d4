# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads QEMU's option ``-incoming``, which says where the state of a guest comes from (qemu(1)).

Only the address of a socket shows that another QEMU will send it. A file, a program or a descriptor may hold a saved
state, and that guest may have been started again on another node. ``defer`` leaves it open.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from enum import StrEnum

_ADDRESS = re.compile(r"(tcp|unix|vsock|rdma):.")
_URI = re.compile(r"[A-Za-z]*:")
_SOCKETS = ("inet", "unix", "vsock")  # the fourth type of a socket's address is "fd", which may be any file


class IncomingChannel(StrEnum):
    """The source of an incoming guest's state."""

    NONE = "none"  # the guest boots
    SOCKET = "socket"
    DEFERRED = "deferred"  # the manager names the way later; libvirt does so for migrations and for restores
    OTHER = "other"


def parse_incoming(values: Sequence[str]) -> IncomingChannel:
    """Return the channel for all values that one command line gives the option. They must agree."""
    found = set(map(_parse_value, values)) or {IncomingChannel.NONE}
    return found.pop() if len(found) == 1 else IncomingChannel.OTHER


def _parse_value(value: str) -> IncomingChannel:
    if value == "defer":
        return IncomingChannel.DEFERRED
    if _URI.match(value):
        return IncomingChannel.SOCKET if _ADDRESS.match(value) else IncomingChannel.OTHER
    transport, kind = _from_json(value) if value.startswith("{") else _from_keys(value)  # since QEMU 10.0
    return (
        IncomingChannel.SOCKET
        if transport == "rdma" or (transport == "socket" and kind in _SOCKETS)
        else IncomingChannel.OTHER
    )


def _from_json(value: str) -> tuple[object, object]:
    """Return the transport and type of a ``MigrationChannel`` (qapi/migration.json)."""
    try:
        address = json.loads(value)["addr"]
        return address["transport"], address.get("type")
    except (ValueError, KeyError, TypeError, RecursionError):
        return None, None


def _from_keys(value: str) -> tuple[object, object]:
    """Return the transport and type from ``KEY=VALUE,...``.

    Two commas stand for one in a value, and the last value of a key counts.
    """
    keys = dict(each.partition("=")[::2] for each in value.replace(",,", " ").split(","))
    return keys.get("addr.transport"), keys.get("addr.type")
