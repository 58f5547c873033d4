# SPDX-License-Identifier: GPL-2.0-or-later
"""Sums up the devices of this node by their LUNs, as far as claims depend on them. No I/O."""

from __future__ import annotations

from collections.abc import Mapping

from enforcer.daemon.base.portions import in_portions
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.peers.other_nodes import can_be_claimed


class OwnLuns:
    def __init__(self, devices: Devices) -> None:
        self._devices = devices
        self._made_of: object = None
        self.of_system = frozenset[str]()  # they need no proof
        self.enforced = frozenset[str]()  # rules enforce on all that lies on them
        self.seen: Mapping[str, frozenset[str]] = {}  # the other nodes that list a LUN, by any of its names
        self.other_names: Mapping[str, set[str]] = {}

    async def look(self) -> None:
        """Look again if a device or another node's list has changed."""
        devices = self._devices
        if (
            made_of := (devices.catalogue.changes, devices.catalogue.judgements, devices.other_nodes.seen())
        ) == self._made_of:
            return
        system, enforced, others = set[str](), set[str](), set[str]()
        seen, other_names = {**devices.other_nodes.seen()}, dict[str, set[str]]()
        async for known in in_portions(devices.known.values()):
            luns = [each.lun for each in known.device.resources if each not in known.also]
            (enforced if known.guarding.rule and known.guarding.enforced_by else others).update(luns)
            system.update(luns if known.device.system else ())
            if known.also and len({*luns}) == 1 and (nodes := known.facts.seen_by - {"?"}):
                seen[luns[0]] = nodes
                other_names.setdefault(luns[0], set()).update(each.lun for each in known.also)
        self.of_system, self.enforced = frozenset(filter(can_be_claimed, system)), frozenset(enforced - others)
        self.seen, self.other_names, self._made_of = seen, other_names, made_of
