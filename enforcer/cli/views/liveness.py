# SPDX-License-Identifier: GPL-2.0-or-later
"""The display label for a lease's liveness."""

from __future__ import annotations

from collections.abc import Mapping

from enforcer.util.json_fields import text


def liveness(lease: Mapping[str, object]) -> str:
    """Return the label for a lease's liveness.

    On the screen, "silent" only means that a node has no session. JSON uses it for an expired lease.
    """
    value = text(lease, "liveness")
    return "expired" if value == "silent" else value
