# SPDX-License-Identifier: GPL-2.0-or-later
"""Which disks a standby must have of another node's stack."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

from lab_machine import node_of_two

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.devices.peers.other_names import Neighbour, OtherNames
from enforcer.daemon.standby.disks import StackDisks, devices_for_lease
from enforcer.daemon.standby.stacks import held_by_others
from enforcer.model.disks.disk_facts import PublishedFacts
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import HeldLease, Holder, Lease, Liveness
from enforcer.policy.engine import NO_FACTS, DeviceGuard
from enforcer.policy.rules import Policy
from tools.rig.disks import Disks
from tools.rig.machine import Machine

OWN = "scsi-ACME_DISK_DISK-1"


def obstacles(root, *leased):
    """Check a node with DRBD on its disk OWN. Another one sees these resources, and has had them in one grant."""
    catalogue = Catalogue()
    for device in node_of_two(Machine(root), "DISK-1").ids().resolve_all():
        catalogue.remember(KnownDevice(device, DeviceGuard(True), NO_FACTS))
    resources = [*map(ResourceId.parse, leased)]
    holder = Neighbour("one", PublishedFacts(frozenset(each.lun for each in resources)), active=True)
    devices = SimpleNamespace(
        catalogue=catalogue,
        other_nodes=SimpleNamespace(names=OtherNames((holder,))),
        publication=SimpleNamespace(published=lambda: PublishedFacts(frozenset())),
    )
    leases = (Lease(x, Mode.EX, Holder("one", "boot", ""), 5, f"since {at}") for at, x in enumerate(resources))
    (stack,) = held_by_others([HeldLease(each, Liveness.LIVE) for each in leases], "two")
    seen = [(lease, ways) for lease in stack.leases if (ways := devices_for_lease(devices, lease))]
    return asyncio.run(StackDisks("two", devices, CurrentPolicy(Policy()), Disks(root)).obstacle(stack, seen))


def test_drbd_needs_no_disk_of_its_peer(tmp_path):
    assert obstacles(tmp_path, "drbd-r0_0", "scsi-ACME_DISK_DISK-0") is None


def test_a_volume_that_has_grown_onto_a_lun_that_the_standby_lacks(tmp_path):
    assert obstacles(tmp_path, f"{OWN}/lv-1", "wwn-new/lv-1").remedy == "map wwn-new to two, and scan for it there"
