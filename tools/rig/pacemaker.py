# SPDX-License-Identifier: GPL-2.0-or-later
"""The view of Pacemaker for a test that has no daemon around it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from enforcer.cluster.pacemaker.pacemaker import PacemakerView
from enforcer.model.disks.resource import DevNum


async def _no_group(_dev: DevNum) -> str:
    return ""


def pacemaker_view(locate: Callable[[str], Any], *, lease_store: bool, **given: Any) -> PacemakerView:
    """Build a view that has no listeners and knows no volume groups, unless they are given."""
    parts: dict[str, Any] = dict.fromkeys(("changed", "configured", "named"), lambda *_: None)
    parts |= {"group_of": _no_group, "power_agents": (), "active_groups": frozenset}
    return PacemakerView(locate, lease_store=lease_store, **(parts | given))
