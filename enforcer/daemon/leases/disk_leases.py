# SPDX-License-Identifier: GPL-2.0-or-later
"""Wakes a waiter when this node has a lease under which LVM may write a group's system ID."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping

from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import is_volume


class DiskLeaseSignal:
    """Signals changes of disk leases. It ignores those of volumes, of which a group may have hundreds."""

    def __init__(self) -> None:
        self._changed = asyncio.Event()

    def on_leases_changed(self, held: Mapping[ResourceId, object], changed: Collection[ResourceId]) -> None:
        """Wake the waiter if a disk's lease is among ``changed``, the leases that may be new."""
        if any(resource in held and not is_volume(resource) for resource in changed):
            self._changed.set()

    async def next_change(self) -> None:
        """Wait until a disk's lease has changed since the last call."""
        await self._changed.wait()
        self._changed.clear()
