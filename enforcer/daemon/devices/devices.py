# SPDX-License-Identifier: GPL-2.0-or-later
"""Every block device of the node: what it lies on, and whether it is guarded.

``Devices`` puts its parts together. Each part uses only parts that are made before it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.classifier import Classifier
from enforcer.daemon.devices.device_uses import DeviceUses
from enforcer.daemon.devices.guard.guard_table import GuardTable
from enforcer.daemon.devices.guard.guarded_swap import GuardedSwap
from enforcer.daemon.devices.guard.lease_entries import LeaseEntries
from enforcer.daemon.devices.guard.new_maps import NewMaps
from enforcer.daemon.devices.outdated_stacks import OutdatedStacks
from enforcer.daemon.devices.peers.copies import Copies
from enforcer.daemon.devices.peers.other_nodes import OtherNodes
from enforcer.daemon.devices.peers.publication import Publication
from enforcer.daemon.devices.scanner import Scanner
from enforcer.kernel.tables import Tables
from enforcer.storage.identity.map_memory import DeadMaps
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.identity.system import SystemDevices


class Devices:
    """The parts that classify devices and keep the guard table equal to what is known of them."""

    def __init__(
        self,
        tables: Tables,
        identities: Identities,
        *,
        policy: CurrentPolicy,
        system: Callable[..., SystemDevices],
        deadline: bool,
        run_dir: Path | None,
        alone: bool,
        outdated: OutdatedStacks,
    ) -> None:
        """``system(guarded=...)`` finds what the node itself lives on (``system_devices``).

        ``deadline``: leases hang on a session. ``alone``: the lease store is for this node only.
        """
        self.table = GuardTable(tables, policy, deadline=deadline, outdated=outdated)
        self.catalogue = Catalogue()
        self._identities = identities
        self.known = self.catalogue.known
        self.copies = Copies(self.catalogue, policy)
        self.new_maps = NewMaps()
        self.other_nodes = OtherNodes(unknown=deadline, alone=alone)
        self.publication = Publication(self.catalogue)
        self.uses = DeviceUses(self.catalogue, tables, identities)
        self.run_dir = run_dir
        self.dead_maps = DeadMaps(run_dir and run_dir / "dead-maps", lambda dev: identities.generation(dev))
        self.classifier = Classifier(self.catalogue, self.table, policy, self.other_nodes, self.uses, self.dead_maps)
        swap = GuardedSwap(self.table.is_guarded, run_dir)
        self.scanner = Scanner(self.catalogue, self.classifier, tables, identities, system, swap)
        self.entries = LeaseEntries(self.catalogue, self.classifier, self.table, self.other_nodes)

    @property
    def content_names(self) -> Mapping[str, str]:
        """The content names of disks, by their hardware names. A change takes effect at the next scan."""
        return self._identities.names.by_content

    @content_names.setter
    def content_names(self, names: Mapping[str, str]) -> None:
        self._identities.names.by_content = names
