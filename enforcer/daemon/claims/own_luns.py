# SPDX-License-Identifier: GPL-2.0-or-later
"""Sums up the devices of this node by their LUNs, as far as claims depend on them. No I/O."""

from __future__ import annotations

from collections.abc import Mapping

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.peers.other_nodes import can_be_claimed


class OwnLuns:
    def __init__(self, devices: Devices) -> None:
        self._devices = devices
        self._cache_key: object = None
        self.system = frozenset[str]()  # they need no proof
        self.enforced = frozenset[str]()  # rules enforce on all that lies on them
        self.seen: Mapping[str, frozenset[str]] = {}  # the other nodes that list a LUN, by any of its names
        self.other_names: Mapping[str, set[str]] = {}

    async def refresh(self) -> None:
        """Update the summary if a device or another node's list has changed."""
        devices = self._devices
        if (
            cache_key := (
                devices.catalogue.changes,
                devices.catalogue.guarding_changes,
                devices.other_nodes.nodes_by_lun(),
            )
        ) == self._cache_key:
            return
        system, enforced, others = set[str](), set[str](), set[str]()
        seen, other_names = {**devices.other_nodes.nodes_by_lun()}, dict[str, set[str]]()
        async for known in in_batches(devices.known.values()):
            luns = [each.lun for each in known.device.resources if each not in known.alias_resources]
            (enforced if known.guarding.rule and known.guarding.enforced_by else others).update(luns)
            system.update(luns if known.device.system else ())
            if known.alias_resources and len({*luns}) == 1 and (nodes := known.facts.seen_by - {"?"}):
                seen[luns[0]] = nodes
                other_names.setdefault(luns[0], set()).update(each.lun for each in known.alias_resources)
        self.system, self.enforced = frozenset(filter(can_be_claimed, system)), frozenset(enforced - others)
        self.seen, self.other_names, self._cache_key = seen, other_names, cache_key
