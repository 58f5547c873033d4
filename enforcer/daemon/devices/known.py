# SPDX-License-Identifier: GPL-2.0-or-later
"""One device of this node, with its classification."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace

from enforcer.kernel.abi import GuardFlag
from enforcer.model.disks.extents import union
from enforcer.model.disks.resource import Device, ResourceId
from enforcer.policy.engine import DeviceGuard, PolicyFacts

NO_FLAG = GuardFlag(0)


@dataclass(frozen=True, slots=True)
class KnownDevice:
    """One device, classified."""

    device: Device
    guarding: DeviceGuard
    facts: PolicyFacts
    alias_resources: frozenset[ResourceId] = frozenset()  # resources that it has only because another node calls it so
    loop_flags: GuardFlag = NO_FLAG  # what rules say of loop devices on it
    scanned: Device | None = None  # as it was last scanned, before anything was added
    dead: bool = False  # a map over deleted disks, whose use counts for no lease

    @property
    def own(self) -> Device:
        """The device without the resources that only other nodes name."""
        return (
            self.device
            if not self.alias_resources
            else replace(
                self.device, resources=tuple(r for r in self.device.resources if r not in self.alias_resources)
            )
        )

    @property
    def is_unstarted_array(self) -> bool:
        """True for an md array that did not run at the last scan. It may have got any disks since."""
        return self.device.name.startswith("md") and not (self.device.size_bytes and self.device.below)

    @property
    def may_be_lost(self) -> bool:
        """True if its LUN is unknown, so that a lease from before this daemon may be for it."""
        if self.dead:
            return False
        if self.device.lun_unknown:
            return self.guarding.guarded
        if self.device.resources:
            return bool(self.device.problem and self.device.unidentified and not self.device.system)
        return self.guarding.guarded


def widened(device: Device, others: Collection[Device]) -> Device:
    """Return the device with the resources, extents and transports of the others added."""
    if not others:
        return device
    extents = dict(device.extents)
    for resource, other_extents in (pair for each in others for pair in each.extents):
        extents[resource] = union(extents.get(resource, ()), other_extents)
    resources = {resource for each in (device, *others) for resource in each.resources}
    transports = device.all_transports.union(*(each.all_transports for each in others))
    return replace(
        device, resources=tuple(sorted(resources)), extents=tuple(sorted(extents.items())), transports=transports
    )
