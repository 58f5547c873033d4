# SPDX-License-Identifier: GPL-2.0-or-later
"""Builds the parts that take, keep and release the leases of disks."""

from __future__ import annotations

from collections.abc import Callable

from enforcer.daemon.checks.caches import Freshness
from enforcer.daemon.checks.marks import Vetoes
from enforcer.daemon.checks.partitions import PartitionTables
from enforcer.daemon.checks.paths import PathChecks
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.grant.binding import Binding
from enforcer.daemon.leases.grant.disk_checks import DiskChecks
from enforcer.daemon.leases.grant.grant_checks import GrantChecks
from enforcer.daemon.leases.grant.sharing import Sharing
from enforcer.daemon.leases.grant.taking import Taking
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.ledger import Ledger, Tell
from enforcer.daemon.leases.lun_locks import Turns
from enforcer.daemon.leases.release.idle_luns import IdleLuns
from enforcer.daemon.leases.release.kept_leases import KeptLeases
from enforcer.daemon.leases.release.releases import Releases
from enforcer.daemon.leases.store_comparison import StoreComparison
from enforcer.daemon.leases.waivers import Waivers
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.usage.counts import Uses
from enforcer.daemon.usage.idle_check import Vacancy
from enforcer.daemon.usage.readers import Readers
from enforcer.daemon.usage.scans import Scans
from enforcer.model.disks.resource import ResourceId
from enforcer.storage.disk_access import DiskAccess
from enforcer.util.clock import boot_ns


def make_leases(
    client: LeaseClient,
    devices: Devices,
    uses: Uses,
    disks: DiskAccess,
    reservations: Reservations,
    tell: Tell,
    *,
    paths: PathChecks,
    binding: Binding,
    checks: GrantChecks,
    fences_itself: Callable[[], bool],
    is_stopped: Callable[[ResourceId], bool],
) -> Leases:
    """Build the leases with their parts. Each part uses only those that are built before it.

    ``is_stopped(resource)``: it has uses that were stopped, because their lease was taken over.
    """
    ledger = Ledger(client.store, devices, reservations, Turns(lambda: boot_ns()), tell, is_stopped)
    readers = Readers(devices.catalogue, uses, disks)
    sharing = Sharing(ledger.held, devices.entries, uses, readers)
    kept = KeptLeases(ledger.held)
    waivers = Waivers(ledger, client.session, disks)
    partitions = PartitionTables(devices, disks)
    freshness = Freshness(devices, uses, partitions, disks)
    vetoes = Vetoes(client.store, devices, uses, client.me.node, disks)
    vacancy = Vacancy(devices, uses, disks)
    scans = Scans(devices.uses.older, uses, devices.uses.use_of)
    releases = Releases(ledger, uses, partitions, vacancy, vetoes.cleans)
    comparison = StoreComparison(client, ledger, vetoes, freshness)
    idle = IdleLuns(ledger, paths, vacancy, vetoes, freshness, checks)
    disk_checks = DiskChecks(ledger, paths, vetoes, freshness, scans)
    taking = Taking(
        client,
        ledger,
        releases,
        sharing=sharing,
        readers=readers,
        waivers=waivers,
        vetoes=vetoes,
        disks=disk_checks,
        binding=binding,
        checks=checks,
        fences_itself=fences_itself,
    )
    return Leases(
        client.store,
        devices,
        ledger,
        uses=uses,
        taking=taking,
        releases=releases,
        comparison=comparison,
        readers=readers,
        kept=kept,
        waivers=waivers,
        paths=paths,
        partitions=partitions,
        vetoes=vetoes,
        idle=idle,
        vacancy=vacancy,
        scans=scans,
        disk_checks=disk_checks,
        is_stopped=is_stopped,
    )
