# SPDX-License-Identifier: GPL-2.0-or-later
"""On each real store, the rounds of nodes tell a shared disk without an identity from its copy."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from lab_asking import play
from lab_cluster import until

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.checks.claim_drops import ClaimDrops
from enforcer.daemon.checks.partitions import PartitionTables
from enforcer.daemon.claims.mobility import MobilityScanner
from enforcer.daemon.contents.comparer import DiskComparer
from enforcer.daemon.contents.lifetimes import ClaimLifetimes
from enforcer.daemon.contents.own_disks import OwnDisks
from enforcer.daemon.contents.record_file import ComparisonFile
from enforcer.daemon.contents.tracked_disks import TrackedDisks
from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.usage.counts import UseCounts
from enforcer.daemon.wiring.devices import make_devices
from enforcer.model.disks.resource import DevNum
from enforcer.policy.rules import Policy
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.identity.system import SystemDevices
from enforcer.stores.interface import TakesNearbySnapshots
from tools.rig import labels
from tools.rig.disks import SIZE, Disks
from tools.rig.leases import ignore, lab_leases, no_bystanders, no_outdated_stacks
from tools.rig.machine import Machine
from tools.rig.rounds import RoundParts
from tools.rig.tables import DictTables

VDB = DevNum(254, 16)


class Guest:
    """The parts of a daemon that compare disks. Its only disk has a filesystem that was mounted so many times."""

    def __init__(self, node, root, mounts):
        here, store, tables, disks = node.holder.node, node.store, DictTables(), Disks(root)
        Machine(root).plain("vdb", str(VDB), size=f"{SIZE // 512}\n")
        disks.heads[VDB] = labels.ext4_head(b"template", mounts=mounts)
        policy = CurrentPolicy(Policy(generation=1))
        self.devices = devices = make_devices(
            tables,
            Identities.of_hardware(root, node=here),
            policy=policy,
            system=lambda **_: SystemDevices({}),
            deadline=True,
            run_dir=None,
            alone=False,
            outdated=no_outdated_stacks(),
        )
        devices.scanner.initial_scan()
        own = OwnDisks(devices, policy, UseCounts(tables, disks), disks)
        tracked, nearby = TrackedDisks(here, own, (), all_private=False), isinstance(store, TakesNearbySnapshots)
        file, signs = ComparisonFile(root / "file"), MobilityScanner(devices, disks, AsyncMock(return_value=()), tuple)
        lifetimes = ClaimLifetimes(node.holder.boot_id, tracked, signs, store.fences, own.sharers, has_pods=nearby)
        drops = ClaimDrops(devices, PartitionTables(devices, disks), disks)
        self.comparer = DiskComparer(
            here, devices, own, tracked, file, StoreHealth(), lifetimes=lifetimes, drops=drops, nearby=nearby
        )
        client, uses = LeaseClient(store, node.holder, lambda: None, multi_attached=None), UseCounts(tables, disks)
        reserved = ReservedLuns((), root, node.holder.boot_id)
        reservations = Reservations(
            devices, store, node.holder, disks, reserved, uses.counts_of, notice=ignore, bystanders=no_bystanders()
        )
        parts = RoundParts(client, devices, lab_leases(client, devices, uses, disks, reservations), disks, policy)
        self._neighbours = parts.neighbours(dict, root / "seen", parts.health_report(), comparer=self.comparer)

    @property
    def disk(self):
        return self.devices.known[VDB]

    async def round(self):
        """Return the doubt that is left."""
        await self.comparer.choose(await self._neighbours.take_snapshot())
        await self._neighbours.publish()
        await self._neighbours.learn(await self._neighbours.take_snapshot())
        return await self.comparer.uncertainty(self.disk.device)


@pytest.mark.thorough
@pytest.mark.parametrize("cluster", ["etcd", "external", "sanlock", "kubernetes"], indirect=True)
def test_two_nodes_name_their_disk_a_copy_stays_private_and_a_dead_owner_is_a_blocker(cluster, tmp_path):
    async def scenario(c):
        async def settled(*guests):
            return not any(await asyncio.gather(*(each.round() for each in guests)))

        async def is_refused(guest, node):
            doubt = await guest.round()
            return doubt is not None and (doubt.node, doubt.is_silent) == (node, True)

        nodes = [await c.boot(f"node-{number}") for number in range(4)]
        one, two, copy, late = (Guest(x, tmp_path / x.holder.node, n // 2) for n, x in enumerate(nodes))
        await until(lambda: settled(one))
        assert not one.disk.guarding.guarded
        await until(lambda: settled(one, two, copy))
        assert one.disk.device.resources == two.disk.device.resources
        assert [each.disk.guarding.guarded for each in (one, two, copy)] == [True, True, False]
        await nodes[2].crash()
        await until(lambda: is_refused(late, "node-2"))
        if isinstance(nodes[3].store, TakesNearbySnapshots):  # there it may be a pod's disk
            await nodes[3].store.fence_confirm("node-2", nodes[2].holder.boot_id, "a test", force=True)
            await until(lambda: settled(one, two, late))

    play(cluster, scenario)
