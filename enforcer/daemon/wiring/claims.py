# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the claims."""

from __future__ import annotations

import asyncio

from enforcer.cluster.pacemaker.pacemaker_configuration import read_stored
from enforcer.daemon.checks.claim_drops import ClaimDrops
from enforcer.daemon.checks.partitions import PartitionTables
from enforcer.daemon.claims.claim_file import ClaimFile, ClaimFileOwner
from enforcer.daemon.claims.claimant import DiskClaimer
from enforcer.daemon.claims.mobility import MobilityScanner
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.health.cib_disks import CibWatch
from enforcer.daemon.reconcile import neighbours
from enforcer.daemon.wiring.core import Base
from enforcer.linux.hardware import hardware_identity
from enforcer.model.disks.resource import Device
from enforcer.settings import StoreKind, ViewKind


def make_mobility_scanner(base: Base, devices: Devices, cib: CibWatch) -> MobilityScanner:
    root = base.disks.root
    has_pacemaker = (root / "var/lib/pacemaker").exists

    async def managed() -> list[Device]:
        if base.settings.cluster.view is not ViewKind.PACEMAKER and not await asyncio.to_thread(has_pacemaker):
            return []
        resources = cib.last_resources if cib.last_resources is not None else await asyncio.to_thread(read_stored, root)
        return await cib.named_devices(resources) if resources else []

    return MobilityScanner(devices, base.disks, managed, lambda: cib.last_resources or ())


async def restore_claims(
    base: Base, devices: Devices, mobility: MobilityScanner, partitions: PartitionTables
) -> DiskClaimer | None:
    """Guard the disks that are not private, before the gate serves. A node that is alone claims nothing."""
    if devices.other_nodes.alone:
        return None
    root, path = base.disks.root, base.seen_file.with_name("claims.json")
    after_0_6 = await asyncio.to_thread(lambda: base.seen_file.exists() and not path.exists())
    if after_0_6:
        await neighbours.load_seen_luns(devices, base.seen_file)  # a store without sessions has not had that done
    has_pods = base.settings.store.kind is StoreKind.KUBERNETES
    me = ClaimFileOwner(base.me.node, await asyncio.to_thread(hardware_identity, root), base.me.boot_id)
    drops = ClaimDrops(devices, partitions, base.disks)
    claimant = DiskClaimer(
        me.node, devices, base.policy, mobility, ClaimFile(path, me), base.store.nodes, drops=drops, has_pods=has_pods
    )
    await claimant.restore(after_0_6=after_0_6 and not devices.other_nodes.is_visibility_unknown())
    return claimant
