# SPDX-License-Identifier: GPL-2.0-or-later
"""Identify the LUNs that a rule declares to be copies, with ``copy = true``.

A copy has the marks and the UUIDs of its origin, and they say nothing about its own use. The key is only the
administrator's word. So it changes no lease of the LUN itself, and a mark that is still being written refuses anyway.

It does not waive the lease of a pool either. A copy of a mirror looks just like a half that its holder has lost, so a
wrong key would let two nodes run one half each. ``pool_lease = false`` takes that risk by name.
"""

from __future__ import annotations

from collections.abc import Collection

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.model.disks.resource import UNKNOWN_TRANSPORT, Device, DevNum, ResourceId
from enforcer.policy.engine import copy_rule


def with_copy_remedy(remedy: str, lun: str = "this LUN") -> str:
    """Extend the remedy for a sign of use that a copy would show too.

    Its command stays at the end of the line.
    """
    key = f"only if {lun} is a copy that the storage has made, set copy = true in its rule"
    return f"first look for the other machine; {key}; otherwise {remedy}"


class Copies:
    """Identifies copies by the first rule that guards a device."""

    def __init__(self, devices: Catalogue, policy: CurrentPolicy) -> None:
        self._devices = devices
        self._policy = policy

    def are_copies(self, resources: Collection[ResourceId]) -> bool:
        """Return True if there are resources, and all of them lie on copies."""
        return self._policy.now.index.has_copies and bool(resources) and all(map(self._is_copy, resources))

    def _is_copy(self, resource: ResourceId) -> bool:
        around = [device for whole in resource.with_ancestors() for device in self._devices.with_resource(whole)]
        if around:
            return any(copy_rule(self._policy.now, device) for device in around)
        # An array often shows a copy to the backup host alone. Then only its name is known here.
        lun = resource.lun
        unseen = Device(DevNum(0, 0), lun, (ResourceId(lun),), (lun,), transports=frozenset({UNKNOWN_TRANSPORT}))
        return copy_rule(self._policy.now, unseen) is not None
