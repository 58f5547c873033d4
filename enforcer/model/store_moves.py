# SPDX-License-Identifier: GPL-2.0-or-later
"""The facts that a node which moves to another lease store shares with those that stay."""

from __future__ import annotations

from shlex import quote

from enforcer.model.deadlines import ROUND_S
from enforcer.util.manual import manual_page

VIEW_VALID_S = 3 * ROUND_S  # a grant goes by a round's view of the other nodes for so long after its request


def remedy_to_follow(node: str) -> str:
    """Return the remedy for a node that has stayed with the old store."""
    retire = f"enforcer node retire {quote(node)}"
    return f"move this node too ({manual_page('runbook')}); or, if {node} has left these disks for good: {retire}"
