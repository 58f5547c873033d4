# SPDX-License-Identifier: GPL-2.0-or-later
"""The policy in force, shared by everybody who decides by it."""

from __future__ import annotations

from dataclasses import dataclass

from enforcer.policy.rules import Policy


@dataclass(slots=True)
class CurrentPolicy:
    """A reload replaces ``now``. So read it anew for each decision, and once for all that must fit together."""

    now: Policy
