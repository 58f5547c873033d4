# SPDX-License-Identifier: GPL-2.0-or-later
"""Puts all sessions on a ring, so that a node can list its successors without listing all nodes.

A session's place is a hash of its node's name, and stands in a label. A selector compares labels as numbers
(apimachinery, pkg/labels/selector.go). The keeper of an older version keeps that label, which another node gives it.
Every write of any version removes the other labels, unless it repeats them.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace
from pathlib import Path

from enforcer.linux.files import atomic_file
from enforcer.stores.kubernetes.connection.api import GROUP
from enforcer.stores.kubernetes.objects import StoredObject
from enforcer.util.clock import boot_ns

FULL_CIRCLE = (1 << 48) - 1  # the distance from a place to the one before it
WATCHING = f"is.{GROUP}/watching"  # its daemon watches the sessions that follow it
RETIRING = f"is.{GROUP}/retiring"  # and it retires those that have left: see ``departures.py``
SETTLED = f"is.{GROUP}/settled"  # no taint can change anything before its next renewal
_PLACE = f"{GROUP}/place"
UNPLACED = f"!{_PLACE}"
_FILE = "kubernetes-watch"


def _position(node: str) -> int:
    return int.from_bytes(hashlib.sha256(node.encode(errors="surrogatepass")).digest()) & FULL_CIRCLE


def distance(node: str, other: str) -> int:
    """Return the distance on the ring from a node forward to another."""
    return (_position(other) - _position(node)) & FULL_CIRCLE


def with_position_label(session: StoredObject) -> StoredObject:
    """Return the session with the label of its place, for the next write."""
    labels = (session.metadata.get("labels") or {}) | {_PLACE: str(_position(session.of))}
    return replace(session, metadata=session.metadata | {"labels": labels})


def selectors_after(node: str, within: int, selector: str = f"!{SETTLED}") -> list[str]:
    """Build the selectors for the sessions within this distance after a node.

    ``selector`` narrows them.
    """
    begin = _position(node)
    end = begin + within + 1
    after = f"{_PLACE}>{begin}"
    parts = [f"{after},{_PLACE}<{end}"] if end <= FULL_CIRCLE else [after, f"{_PLACE}<{end - FULL_CIRCLE - 1}"]
    return [f"{part},{selector}" for part in parts]


def record_watch(run_dir: Path) -> None:
    """Record for the keeper that the daemon has just watched the taints. Raises OSError."""
    atomic_file.write(run_dir / _FILE, f"{boot_ns()}\n", durable=False)


def last_watch_ns(run_dir: Path) -> int:
    """Read the boot clock of the daemon's last watch; 0 if there was none."""
    try:
        return int((run_dir / _FILE).read_bytes())
    except (OSError, ValueError):
        return 0
