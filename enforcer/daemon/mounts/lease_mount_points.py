# SPDX-License-Identifier: GPL-2.0-or-later
"""Adds mount points to the leases that people are shown. A lease is often taken before its mount point is known."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from enforcer.daemon.base.batches import in_batches
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import HeldLease
from enforcer.model.mounted import GuardedMount
from enforcer.stores.mount_board import MountBoard
from enforcer.util.errors import EnforcerError

_BOARD_S = 2.0


async def with_mount_points(
    boot_id: str, own: Callable[[], Collection[GuardedMount]], board: MountBoard | None, stored: Sequence[HeldLease]
) -> tuple[HeldLease, ...]:
    """Return the leases with the fact ``target``, as far as their holders report their mounts."""
    lacking = {held.lease.holder.boot_id for held in stored if not held.lease.facts.get("target")}
    mounts: dict[str, tuple[GuardedMount, ...]] = {}
    if board is not None and lacking - {boot_id}:
        with contextlib.suppress(EnforcerError, TimeoutError):
            async with asyncio.timeout(_BOARD_S):
                mounts = {each.boot_id: each.mounts for each in (await board.read_mounts()).values()}
    mounts[boot_id] = tuple(own())
    places = {
        (boot, whole): mount.targets[0]
        for boot in lacking
        async for mount in in_batches(mounts.get(boot, ()))
        if mount.targets
        for resource in mount.resources
        for whole in ResourceId.parse(resource).with_ancestors()
    }

    def placed(held: HeldLease) -> HeldLease:
        lease = held.lease
        if lease.facts.get("target") or not (target := places.get((lease.holder.boot_id, lease.resource))):
            return held
        return replace(held, lease=replace(lease, facts={**lease.facts, "target": target}))

    return tuple([placed(held) async for held in in_batches(stored)])
