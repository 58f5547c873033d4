# SPDX-License-Identifier: GPL-2.0-or-later
"""The members that a command was refused. It takes them for missing, even if their leases are free a moment later.

So that command must get no other member of the pool, until it has asked again for those and got them.
"""

from __future__ import annotations

from collections.abc import Iterable

from enforcer.model.intent import Verdict
from enforcer.model.pools import Pool
from enforcer.model.resource import Device, ResourceId

_MOST = 4096  # pairs of a command and a pool; the oldest are forgotten
_Thread = tuple[int, int]  # its id, and its start


class RefusedMembers:
    """All methods run on the daemon's loop."""

    def __init__(self) -> None:
        self._refused: dict[tuple[_Thread, Pool], dict[tuple[ResourceId, ...], Verdict]] = {}

    def note(self, thread: _Thread, pools: Iterable[Pool], device: Device, refusal: Verdict | None) -> None:
        """Note how a request for a member has ended. None stands for a permit."""
        for pool in pools:
            if refusal is not None:
                self._refused.setdefault((thread, pool), {})[device.resources] = refusal
            else:
                self._refused.get((thread, pool), {}).pop(device.resources, None)
        while len(self._refused) > _MOST:
            del self._refused[next(iter(self._refused))]

    def against(self, thread: _Thread, pool: Pool, device: Device, *, for_driver: bool) -> Verdict | None:
        """Find the refusal that keeps a command from this member. It may open a refused one again."""
        refused = self._refused.get((thread, pool), {})
        if device.resources in refused and not for_driver:
            return None
        return next((refusal for resources, refusal in refused.items() if resources != device.resources), None)
