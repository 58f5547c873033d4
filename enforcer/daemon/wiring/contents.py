# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the comparison of disks by their content."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from enforcer.daemon.checks.claim_drops import ClaimDrops
from enforcer.daemon.checks.partitions import PartitionTables
from enforcer.daemon.contents.comparer import DiskComparer
from enforcer.daemon.contents.lifetimes import ClaimLifetimes, DiskSignSource
from enforcer.daemon.contents.own_disks import OwnDisks
from enforcer.daemon.contents.record_file import ComparisonFile
from enforcer.daemon.contents.tracked_disks import TrackedDisks
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.usage.counts import UseCounts
from enforcer.daemon.wiring.core import Base
from enforcer.kernel.tables import Tables
from enforcer.settings import StoreKind
from enforcer.storage.identity import content_names
from enforcer.stores.interface import TakesNearbySnapshots


async def restore_comparer(
    base: Base, tables: Tables, devices: Devices, signs: DiskSignSource, partitions: PartitionTables
) -> DiskComparer | None:
    """Find the records of the disks, before the gate serves. A node that is alone compares nothing."""
    if devices.other_nodes.alone:
        return None
    file = ComparisonFile(content_names.file_in(base.settings.paths.state_dir))
    records = await asyncio.to_thread(file.read)
    after_0_6 = records is None and await asyncio.to_thread(base.seen_file.exists)
    own = OwnDisks(devices, base.policy, UseCounts(tables, base.disks), base.disks)
    boot_id = base.me.boot_id
    kept = (x if x.boot in ("", boot_id) else replace(x, claimed=False, boot=boot_id) for x in records or ())
    tracked = TrackedDisks(base.me.node, own, kept, all_private=after_0_6)
    nearby = isinstance(base.store, TakesNearbySnapshots)
    has_pods = base.settings.store.kind is StoreKind.KUBERNETES
    lifetimes = ClaimLifetimes(boot_id, tracked, signs, base.store.fences, own.sharers, has_pods=has_pods)
    drops = ClaimDrops(devices, partitions, base.disks)
    comparer = DiskComparer(
        base.me.node, devices, own, tracked, file, base.store_health, lifetimes=lifetimes, drops=drops, nearby=nearby
    )
    await comparer.refresh()
    return comparer
