# SPDX-License-Identifier: GPL-2.0-or-later
"""Builds the parts of ``Devices``. Each part uses only parts that are made before it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.classifier import Classifier
from enforcer.daemon.devices.device_uses import DeviceUses
from enforcer.daemon.devices.devices import Devices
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


def make_devices(
    tables: Tables,
    identities: Identities,
    *,
    policy: CurrentPolicy,
    system: Callable[..., SystemDevices],
    deadline: bool,
    run_dir: Path | None,
    alone: bool,
    outdated: OutdatedStacks,
) -> Devices:
    """Build the parts, which know no device yet.

    ``system(guarded=...)`` finds what the node itself lives on (``system_devices``). ``deadline``: leases hang on a
    session. ``alone``: the lease store is for this node only.
    """
    table = GuardTable(tables, policy, deadline=deadline, outdated=outdated)
    catalogue = Catalogue()
    copies = Copies(catalogue, policy)
    other_nodes = OtherNodes(unknown=deadline, alone=alone)
    publication = Publication(catalogue)
    uses = DeviceUses(catalogue, tables, identities)
    dead_maps = DeadMaps(run_dir and run_dir / "dead-maps", lambda dev: identities.generation(dev))
    classifier = Classifier(catalogue, table, policy, other_nodes, uses, dead_maps)
    swap = GuardedSwap(table.is_guarded, run_dir)
    return Devices(
        identities,
        table=table,
        catalogue=catalogue,
        copies=copies,
        new_maps=NewMaps(),
        other_nodes=other_nodes,
        publication=publication,
        uses=uses,
        run_dir=run_dir,
        dead_maps=dead_maps,
        classifier=classifier,
        scanner=Scanner(catalogue, classifier, tables, identities, system, swap),
        entries=LeaseEntries(catalogue, classifier, table, other_nodes),
    )
