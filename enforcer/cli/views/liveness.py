# SPDX-License-Identifier: GPL-2.0-or-later
"""The word for a lease's liveness on the screen."""

from __future__ import annotations

from collections.abc import Mapping

from enforcer.util.json_fields import text


def liveness(lease: Mapping[str, object]) -> str:
    """On the screen, "silent" only means that a node has no session. JSON has it for a lease that time has freed."""
    value = text(lease, "liveness")
    return "expired" if value == "silent" else value
