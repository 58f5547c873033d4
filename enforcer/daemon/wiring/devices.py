# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the devices of this node at the start, and wires what follows them afterwards."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.checks.veto_verb import VetoVerb
from enforcer.daemon.config.policies import configure_fstypes
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.classifier import Classifier
from enforcer.daemon.devices.device_uses import DeviceUses
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.guard.guard_table import GuardTable
from enforcer.daemon.devices.guard.guarded_swap import GuardedSwap
from enforcer.daemon.devices.guard.lease_entries import LeaseEntries
from enforcer.daemon.devices.guard.new_maps import NewMaps
from enforcer.daemon.devices.guard.passive_maps import PassiveMaps
from enforcer.daemon.devices.local_disks import LocalDisks
from enforcer.daemon.devices.outdated_stacks import OutdatedStacks
from enforcer.daemon.devices.peers.copies import Copies
from enforcer.daemon.devices.peers.other_nodes import OtherNodes
from enforcer.daemon.devices.peers.publication import Publication
from enforcer.daemon.devices.scanner import Scanner
from enforcer.daemon.hotplug.disk_naming import DiskNaming
from enforcer.daemon.hotplug.hotplug import Hotplug
from enforcer.daemon.hotplug.multipathd import MultipathdRetry
from enforcer.daemon.judging.gate import Gate
from enforcer.daemon.reconcile.neighbours import load_seen_luns
from enforcer.daemon.usage.cut_recovery import CutRecovery
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature
from enforcer.kernel import abi
from enforcer.kernel.tables import Tables
from enforcer.settings import StoreKind, ViewKind
from enforcer.storage import lease_disk_rule
from enforcer.storage.identity import content_names
from enforcer.storage.identity.given_names import make_name_resolver
from enforcer.storage.identity.map_memory import DeadMaps, MapMemory
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.identity.system import CachedSystemSearch, SystemDevices


@dataclass(frozen=True, kw_only=True)
class DisksFeature(Feature):
    hotplug: Hotplug
    local: LocalDisks


async def find_devices(base: Base, kernel: Gate, outdated: OutdatedStacks) -> tuple[Devices, DiskNaming]:
    """Put every device of this node into the kernel's tables, before anything is enforced.

    A gate that has outlived the last daemon keeps its entries until ``resume_writing``. Without the claims and the
    comparisons, the disks that have no rule would be open meanwhile.
    """
    paths, store = base.settings.paths, base.settings.store
    own = [paths.state_dir, paths.run_dir, paths.log_dir]
    if store.device:
        own.append(store.device)  # sanlock writes to it on every node
    names = make_name_resolver(base.settings.disks.names, base.disks, base.me.node)
    memory = MapMemory(base.run_dir / "maps")
    identities = Identities(base.disks.root, node=base.me.node, given=names, volumes=base.volume_maps, memory=memory)
    devices = make_devices(
        kernel.tables,
        identities,
        policy=base.policy,
        system=CachedSystemSearch(identities, own, base.disks),
        deadline=store.renews,
        run_dir=base.run_dir,
        alone=store.kind is StoreKind.SQLITE,
        outdated=outdated,
    )
    devices.table.ask_on_write = devices.other_nodes.alone and base.settings.cluster.view is not ViewKind.NONE
    maps = PassiveMaps(devices, base.policy, base.disks)
    identities.passive = maps.is_passive if store.kind is StoreKind.KUBERNETES else maps.is_shared_luks
    if not kernel.adopted:
        kernel.tables.configure(enforce=0)
    elif not devices.other_nodes.alone:
        devices.classifier.pause_writing()
    configure_fstypes(base.policy.now, kernel.tables)
    # Or every disk of this node would be guarded until a lease store answers.
    if devices.other_nodes.is_visibility_unknown():
        await load_seen_luns(devices, base.seen_file)
    if not devices.other_nodes.alone:
        devices.content_names = await asyncio.to_thread(content_names.read, base.settings.paths.state_dir)
    await asyncio.to_thread(devices.scanner.initial_scan)
    return devices, DiskNaming(devices.scanner, names)


@contextmanager
def wired(base: Base, core: Core, naming: DiskNaming) -> Iterator[DisksFeature]:
    """Listen to the kernel's uevents until the end."""
    devices, leases, notice = core.devices, core.leases, base.recorder.notice
    multipathd = MultipathdRetry(base.run_dir, base.store_health, notice, reconfigure=base.start.reconfigure_multipathd)
    lost = (core.tables.stats.get(0) or abi.GateStats()).events_lost  # a refusal may be among them
    if lost and any(known.device.carrier for known in devices.known.values()):
        multipathd.schedule()
    cut_recovery = CutRecovery(
        devices, base.disks, base.run_dir, busy=leases.uses.is_busy, notice=notice, reconfigure=multipathd.schedule_now
    )
    local = LocalDisks(devices.table, devices.catalogue, core.tables, base.disks)
    hotplug = Hotplug(
        devices, leases.partitions, naming.wake, on_scanned=leases.paths.schedule_recheck, uevents=base.start.uevents
    )
    store = base.settings.store
    lease_disk = store.device if store.kind is StoreKind.SANLOCK else ""
    unwatch = partial(asyncio.to_thread, lease_disk_rule.update_rule, lease_disk, base.disks.root)
    with closing(hotplug):
        yield DisksFeature(
            hotplug=hotplug,
            local=local,
            acting={"veto-clear": VetoVerb(leases.mark_checker.clean_releases, notice, leases.mark_checker).clear},
            status=(naming.status,),
            on_kernel_event=(local.on_event,),
            on_verdict=(multipathd.on_verdict,),
            on_start=(unwatch,),
            early_loops=(hotplug.run, naming.run),  # disks come and change while the first round waits for the store
            loops=(cut_recovery.run, leases.paths.run, multipathd.run, local.run),
        )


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
    """Build the parts of ``Devices``, which know no device yet. Each uses only parts that are made before it.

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
