# SPDX-License-Identifier: GPL-2.0-or-later
"""One device of this node with all that was found out about it."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace

from enforcer.kernel.abi import GuardFlag
from enforcer.model.disks.extents import union
from enforcer.model.disks.resource import Device, ResourceId
from enforcer.policy.engine import Facts, Guarding

NO_FLAG = GuardFlag(0)


@dataclass(frozen=True, slots=True)
class Known:
    """One device, classified."""

    device: Device
    guarding: Guarding
    facts: Facts
    also: frozenset[ResourceId] = frozenset()  # resources that it has only because another node calls it so
    loops: GuardFlag = NO_FLAG  # what rules say of loop devices on it
    found: Device | None = None  # as it was last looked at, before anything was added
    dead: bool = False  # a map over deleted disks, whose use counts for no lease

    @property
    def own(self) -> Device:
        """The device without what only other nodes call it."""
        return (
            self.device
            if not self.also
            else replace(self.device, resources=tuple(r for r in self.device.resources if r not in self.also))
        )

    @property
    def is_unstarted_array(self) -> bool:
        """True for an md array that did not run at the last look. It may have got any disks since."""
        return self.device.name.startswith("md") and not (self.device.size_bytes and self.device.below)

    @property
    def may_be_lost(self) -> bool:
        """True if nobody can tell its LUN, so that a lease from before this daemon may be for it."""
        if self.dead:
            return False
        if self.device.lun_unknown:
            return self.guarding.guarded
        if self.device.resources:
            return bool(self.device.problem and self.device.unidentified and not self.device.system)
        return self.guarding.guarded


def widened(device: Device, others: Collection[Device]) -> Device:
    """The device with the resources, extents and transports of the others, too."""
    if not others:
        return device
    extents = dict(device.extents)
    for resource, there in (pair for each in others for pair in each.extents):
        extents[resource] = union(extents.get(resource, ()), there)
    resources = {resource for each in (device, *others) for resource in each.resources}
    transports = device.all_transports.union(*(each.all_transports for each in others))
    return replace(
        device, resources=tuple(sorted(resources)), extents=tuple(sorted(extents.items())), transports=transports
    )
