# SPDX-License-Identifier: GPL-2.0-or-later
"""The policy in force, shared by all parts that decide by it."""

from __future__ import annotations

from dataclasses import dataclass

from enforcer.policy.rules import Policy


@dataclass(slots=True)
class CurrentPolicy:
    """Reference to the policy in force.

    A reload replaces ``now``. So read it again for each decision, and only once for decisions that must be consistent.
    """

    now: Policy
