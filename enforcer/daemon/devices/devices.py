# SPDX-License-Identifier: GPL-2.0-or-later
"""Every block device of the node: what it lies on, and whether it is guarded."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.classifier import Classifier
from enforcer.daemon.devices.device_uses import DeviceUses
from enforcer.daemon.devices.guard.guard_table import GuardTable
from enforcer.daemon.devices.guard.lease_entries import LeaseEntries
from enforcer.daemon.devices.guard.new_maps import NewMaps
from enforcer.daemon.devices.peers.copies import Copies
from enforcer.daemon.devices.peers.other_nodes import OtherNodes
from enforcer.daemon.devices.peers.publication import Publication
from enforcer.daemon.devices.scanner import Scanner
from enforcer.storage.identity.map_memory import DeadMaps
from enforcer.storage.identity.resolve import Identities


class Devices:
    """The parts that classify devices and keep the guard table equal to what is known of them."""

    def __init__(
        self,
        identities: Identities,
        *,
        table: GuardTable,
        catalogue: Catalogue,
        copies: Copies,
        new_maps: NewMaps,
        other_nodes: OtherNodes,
        publication: Publication,
        uses: DeviceUses,
        run_dir: Path | None,
        dead_maps: DeadMaps,
        classifier: Classifier,
        scanner: Scanner,
        entries: LeaseEntries,
    ) -> None:
        self._identities = identities
        self.table = table
        self.catalogue = catalogue
        self.known = catalogue.known
        self.copies = copies
        self.new_maps = new_maps
        self.other_nodes = other_nodes
        self.publication = publication
        self.uses = uses
        self.run_dir = run_dir
        self.dead_maps = dead_maps
        self.classifier = classifier
        self.scanner = scanner
        self.entries = entries

    @property
    def content_names(self) -> Mapping[str, str]:
        """The content names of disks, by their hardware names. A change takes effect at the next scan."""
        return self._identities.names.by_content

    @content_names.setter
    def content_names(self, names: Mapping[str, str]) -> None:
        self._identities.names.by_content = names
