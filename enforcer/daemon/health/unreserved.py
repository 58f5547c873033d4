# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the shared LUNs that need a lease, and that ``[lost] reservation`` misses although it names others."""

from __future__ import annotations

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.model.findings import Finding, finding
from enforcer.policy.lun_masks import lun_names


class UnreservedLuns:
    """Finds the leased LUNs without a reservation, again after each change.

    It is for sanlock, where only a person or a reboot frees such a LUN of a dead node.
    """

    def __init__(self, devices: Devices, reserved: ReservedLuns) -> None:
        self._devices, self._reserved = devices, reserved
        self._cache_key: object = None
        self._found: list[Finding] = []

    def findings(self) -> list[Finding]:
        devices = self._devices
        cache_key = devices.catalogue.changes, devices.catalogue.guarding_changes, devices.other_nodes.nodes_by_lun()
        if not self._reserved.is_empty and cache_key != self._cache_key:
            message = "is leased, but reservation in [lost] does not name it, so no node can evict its dead holder"
            self._found = [
                finding("lun-not-reserved", lun, f"{lun} {message}") for lun in sorted(self._unreserved_luns())
            ]
            self._cache_key = cache_key
        return self._found

    def _unreserved_luns(self) -> set[str]:
        known = self._devices.known
        enforced = (x for x in known.values() if x.guarding.guarded and not x.guarding.audit and x.facts.seen_by)
        disks = (known[dev].own for x in enforced for dev in (x.device.dev, *x.device.below) if dev in known)
        return {
            disk.resources[0].lun
            for disk in disks
            if disk.resources and not disk.below
            if not self._reserved.masks.matches_any(lun_names(disk))
        }
